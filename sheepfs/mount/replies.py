"""Replies to the kernel, written straight to the device."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from sheepfs.core.wire import Buffer
from sheepfs.mount import bursts, protocol
from sheepfs.mount.handles import code_of
from sheepfs.mount.interrupts import Interrupts
from sheepfs.runtime import poller

log = logging.getLogger(__name__)

AT_ONCE = 8
"""After a round with a single reply, this many replies are written without delay."""
Work = Callable[[bytes], Awaitable[bytes | None]]
"""Returns a reply's payload; None if it has seen to the reply itself."""
Answer = Callable[[int], bool]
"""Ends a request with an errno or 0; returns whether its program got that."""
_header = protocol.OUT_HEADER.unpack_from


class Replies:
    """Sends replies; a request that must wait is answered from a task.

    Args:
        device: file descriptor of /dev/fuse.
        nursery: for the tasks.
        interrupts: ends them.
    """

    def __init__(self, device: int, nursery: trio.Nursery, interrupts: Interrupts) -> None:
        self._device = device
        self.answered = 0
        """Requests whose reply the kernel has taken."""
        self.repeated: set[int] = set()
        """Requests that an earlier process left in the journal."""
        self.on_ended: Callable[[int], None] | None = None
        """Called with the number of a request once the kernel no longer waits for its reply."""
        self._nursery = nursery
        self._interrupts = interrupts
        self._poller = poller.current()
        self._gathered: list[bytes] = []
        self._at_once = 0

    def close(self) -> None:
        """Drop all later replies: the device is about to close, and its number may be reused."""
        self._device = -1

    def is_repeated(self, unique: int) -> bool:
        """Return whether an earlier process may have carried out a request."""
        return bool(unique & protocol.RESENT) or unique in self.repeated

    def is_pending(self, unique: int) -> bool:
        """Return whether the kernel has handed a request over and still waits for its reply."""
        return self.notify(protocol.encode_interrupt_reply(unique, 0))

    def send_soon(self, reply: bytes, *more: bytes) -> None:
        """Write replies after the current batch of requests is handled.

        A reply wakes a program, which may take this processor, and the next request would find its
        caches cold. But a program that asks for one thing at a time is answered at once.
        """
        if self._at_once > 0 or self._poller is None:
            self._at_once -= 1 + len(more)
            self._write(reply, *more)
            return
        if not self._gathered:
            self._poller.call_soon(self._send_gathered)
        self._gathered.append(reply)
        self._gathered += more

    def _send_gathered(self) -> None:
        replies, self._gathered = self._gathered, []
        if len(replies) == 1:
            self._at_once = AT_ONCE
        self._write(*replies)

    def _write(self, *replies: bytes) -> None:
        refused = bursts.write_each(self._device, replies)
        self.answered += len(replies) - len(refused)
        if refused or self.on_ended:
            for index, reply in enumerate(replies):
                if code := refused.get(index):
                    self._refused(OSError(code, os.strerror(code)), reply)
                elif self.on_ended:
                    self.on_ended(_header(reply)[2])

    def send(self, parts: Sequence[Buffer]) -> bool:
        """Write a reply to the kernel; False if the request is gone (interrupted, unmounted)."""
        try:
            os.writev(self._device, parts)
        except OSError as error:
            self._refused(error, parts[0])
            return False
        self.answered += 1
        if self.on_ended:
            self.on_ended(_header(parts[0])[2])
        return True

    def _refused(self, error: OSError, reply: Buffer) -> None:
        """Log a malformed reply, but not one that merely came too late."""
        # ENOENT: interrupted meanwhile, or a file that the kernel does not know. The others: the
        # mount is gone.
        is_late = error.errno in (errno.ENOENT, errno.ENODEV, errno.ECONNABORTED, errno.EPERM)
        if not is_late and self._device >= 0:
            # A reply that the kernel refuses leaves a program hanging: that must be seen.
            log.error("the kernel refused a reply: %s", error)
        # A reply that was dropped after `close` is the next process's to give.
        if self.on_ended and self._device >= 0:
            self.on_ended(_header(reply)[2])

    def fail(self, unique: int, code: int) -> bool:
        """Reply with errno `code`, or with success and nothing else if it is 0."""
        return self.send((protocol.encode_error(unique, code),))

    def changed(self, vdi: int) -> None:
        """Let the kernel forget a file's size and other attributes. Never waits.

        Written to the device and not through libfuse, whose socket a burst of these could fill.
        """
        self.notify(protocol.encode_changed(vdi))

    def notify(self, notification: bytes) -> bool:
        """Write a notification; False if the kernel does not know it, or the mount is gone."""
        try:
            os.write(self._device, notification)
        except OSError as error:
            log.debug("the kernel refused a notification: %s", error)
            return False
        return True

    def finish(self, unique: int, code: int) -> None:
        """Reply with errno `code`; a `Done` callback once bound to the request's number."""
        self.fail(unique, code)

    def start(self, unique: int, work: Work, raw: bytes, answer: Answer | None = None) -> None:
        """Answer with the payload that `work(raw)` returns, or the errno it raises.

        Args:
            answer: gets the errno or 0 in place of the kernel; for replies without a payload.
        """
        number = self._interrupts.expect(unique)
        self._nursery.start_soon(self._answer, unique, number, work, raw, answer)

    async def _answer(
        self, unique: int, number: int, work: Work, raw: bytes, answer: Answer | None
    ) -> None:
        payload: bytes | None = b""
        end = answer or partial(self.fail, unique)
        try:
            with self._interrupts.ending(number):
                payload = await work(raw)
        except OSError as error:
            end(error.errno or errno.EIO)
        except Exception as error:
            end(code_of(error, "request"))
        else:
            if payload:
                self.send((protocol.encode_reply(unique, payload),))
            elif payload is not None:
                end(0)
        finally:
            self._interrupts.forget(unique)

"""The keeper: a small process that holds a mount's descriptors, so that its server can exit.

The kernel ends a mount when nobody has its `/dev/fuse` open any more. While somebody has, requests
wait for the next server process, after an upgrade or a crash.

Always holds:
- It lives as long as the mount, and not longer: once the mount leaves the directory tree, nobody
  can take it over.
- The kernel reuses the number of a mount that has ended. So a keeper answers only for a live mount;
  otherwise it exits, even if a server is still running.
- It gives the descriptors to processes of its own user and to root alone, and they trust it only if
  it is one of these. Other users of the host may take its address first, or flood it.
- It is run as a script and imports nothing but the standard library, so it needs little memory, and
  no upgrade affects it.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

ANSWER_S = 5.0
FREE_S = 1.0
"""How long to wait for an address that others have taken or are flooding."""
POLL_S = 1.0
"""Poll interval while nobody serves the mount."""
AGAIN_S = 1.0
"""Delay before restarting a server that has died."""
_ASK, _END, _AGAIN, _PEEK = b"?", b".", b"+", b"j"
MAX_COMMAND = 128 << 10
"""Bytes of a command line, as the kernel limits one argument."""
_SYS_PIDFD_OPEN = 434
_CREDENTIALS = struct.Struct("3i")
"""struct ucred: process, user, group."""
_FLOCK = struct.Struct("hhqqi4x")
"""struct flock: type, whence, start, length, process."""


class Kept(NamedTuple):
    """The descriptors needed to take over a mount."""

    device: int
    """/dev/fuse; not blocking."""
    journal: int
    """The file of a `sheepfs.journal.Journal`."""


def _address(connection: str) -> str:
    # An abstract one: it goes with the process.
    return f"\0sheepfs-keeper/{connection}"


def _addresses(connection: str) -> list[str]:
    """Return all addresses at which the keeper may be listening."""
    usual = _address(connection)
    with open("/proc/net/unix", errors="replace") as table:
        names = [line.rpartition(" ")[2].strip() for line in table]
    others = [name for name in names if name.startswith(f"@{usual[1:]}/") and name.isascii()]
    return [usual, *(f"\0{name[1:]}" for name in others)]


def ask(connection: str) -> Kept | None:
    """Get a mount's descriptors; None if it has no keeper.

    Args:
        connection: the mount's number in the kernel, `MAJOR:MINOR`.
    """
    descriptors = _talk(connection, _ASK)
    return Kept(*descriptors) if descriptors else None


@contextmanager
def journal_of(connection: str) -> Iterator[int | None]:
    """Lend the block the journal of a mount that another process serves; None without a keeper.

    After `ask`, the keeper would take this process for the mount's next server, and start no other.
    """
    descriptors = _talk(connection, _PEEK)
    try:
        yield descriptors[0] if descriptors else None
    finally:
        for descriptor in descriptors or ():
            os.close(descriptor)


def end(connection: str) -> None:
    """End the keeper of a mount, if it has one: the mount ends with the process that serves it."""
    _talk(connection, _END)


def tell_again(connection: str, again: Sequence[str]) -> bool:
    """Tell the keeper what starts the mount again if this process dies.

    Args:
        again: a directory and a command; empty if somebody else starts it.

    Returns:
        False: there is no keeper.
    """
    message = _AGAIN + "\0".join(again).encode(errors="surrogateescape")
    return _talk(connection, message) is not None


def _talk(connection: str, message: bytes) -> list[int] | None:
    """Return the descriptors that the keeper answers with, or None if there is no keeper."""
    give_up = time.monotonic() + FREE_S
    while True:
        is_busy = False
        for address in _addresses(connection):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
                sock.settimeout(ANSWER_S)
                try:
                    sock.connect(address)
                    if _is_trusted(sock):
                        sock.send(message)
                        descriptors = socket.recv_fds(sock, 1, len(Kept._fields))[1]
                        if len(descriptors) == len(Kept._fields) or message != _ASK:
                            return descriptors
                except BlockingIOError:
                    is_busy = True  # Its backlog is full.
                except OSError:
                    pass
        if not is_busy or time.monotonic() > give_up:
            return None
        time.sleep(0.01)


def start(connection: str, kept: Kept) -> None:
    """Start the keeper of a mount. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        _bind(listener, connection)
        listener.listen()
        descriptors = (listener.fileno(), *kept)
        subprocess.Popen(
            [
                *(sys.executable, "-IS", __file__, connection),
                *map(str, (*descriptors, os.getpid())),
            ],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
        )


def _bind(listener: socket.socket, connection: str) -> None:
    give_up = time.monotonic() + FREE_S
    while time.monotonic() < give_up:
        with suppress(OSError):
            return listener.bind(_address(connection))
        # The keeper of a mount that has ended exits when it is contacted.
        ask(connection)
        time.sleep(0.01)
    listener.bind(f"{_address(connection)}/{secrets.token_hex(8)}")


def server(journal: int) -> int:
    """Return the id of the process that serves the mount, this one excepted; 0: none does."""
    asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    kind, _, _, _, process = _FLOCK.unpack(fcntl.fcntl(journal, fcntl.F_GETLK, asked))
    return 0 if kind == fcntl.F_UNLCK else process


def become_server(journal: int, *, wait: bool) -> bool:
    """Be the one process that serves the mount, until it ends or closes any file of the journal.

    Args:
        wait: until the current server exits.

    Returns:
        False: another one serves it.
    """
    try:
        fcntl.lockf(journal, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
    except BlockingIOError:
        return False
    return True


def _peer(sock: socket.socket) -> tuple[int, int]:
    """Return the process and the user at the other end."""
    raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process, user, _ = _CREDENTIALS.unpack(raw)
    return process, user


def _is_trusted(sock: socket.socket) -> bool:
    return _peer(sock)[1] in (0, os.geteuid())


def _pidfd_open(process: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    import ctypes  # Portable builds of Python lack the call.

    arguments = map(ctypes.c_long, (_SYS_PIDFD_OPEN, process, 0))
    if (descriptor := int(ctypes.CDLL(None, use_errno=True).syscall(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


class Keeper:
    """The process itself.

    Args:
        connection: see `ask`.
        listener: where others ask for the descriptors.
        process: serves the mount now.
    """

    def __init__(
        self,
        connection: str,
        listener: socket.socket,
        kept: Kept,
        process: int,
    ) -> None:
        self._connection = connection
        self._listener = listener
        self._kept = kept
        self._again: list[str] = []
        self._servers: set[int] = set()
        """Descriptors (pidfd_open(2)) of processes that serve the mount, or will."""
        self._watch(process)

    def run(self) -> None:
        """Keep the descriptors until the kernel has ended the mount."""
        while not self._is_dead() and (self._is_served() or self._is_in_tree()):
            if not self._servers and self._again:
                time.sleep(AGAIN_S)
                self._watch(subprocess.Popen(self._again[1:], cwd=self._again[0]).pid)
            poll = select.poll()
            for descriptor in (self._listener.fileno(), *self._servers):
                poll.register(descriptor, select.POLLIN)
            # Not the device: it would wake this process for each request.
            for descriptor, _ in poll.poll(None if self._servers else POLL_S * 1000):
                if descriptor == self._listener.fileno():
                    self._answer()
                else:
                    self._servers.remove(descriptor)
                    os.close(descriptor)

    def _is_served(self) -> bool:
        # The process that asked may have left the mount to a child.
        if not self._servers and (process := server(self._kept.journal)):
            self._watch(process)
        return bool(self._servers)

    def _is_dead(self) -> bool:
        poll = select.poll()
        poll.register(self._kept.device, 0)
        return bool(poll.poll(0))

    def _is_in_tree(self) -> bool:
        with open("/proc/self/mountinfo", errors="surrogateescape") as mounts:
            return any(line.split(" ", 3)[2] == self._connection for line in mounts)

    def _watch(self, process: int) -> None:
        with suppress(ProcessLookupError):
            self._servers.add(_pidfd_open(process))

    def _answer(self) -> None:
        if self._is_dead():
            return
        sock, _ = self._listener.accept()
        with sock, suppress(OSError):
            sock.settimeout(ANSWER_S)
            if not _is_trusted(sock):
                return
            message = sock.recv(MAX_COMMAND)
            if message.startswith(_AGAIN):
                command = message[1:].decode(errors="surrogateescape")
                self._again = command.split("\0") if command else []
            if message == _END:
                sys.exit()
            if message == _PEEK:
                socket.send_fds(sock, [message], [self._kept.journal])
            if message == _ASK:
                socket.send_fds(sock, [message], self._kept)
                self._watch(_peer(sock)[0])


def main(arguments: list[str]) -> None:
    """Be the keeper."""
    connection, *numbers = arguments
    listener, device, journal, process = map(int, numbers)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    where = socket.socket(fileno=listener)
    Keeper(connection, where, Kept(device, journal), process).run()


if __name__ == "__main__":
    main(sys.argv[1:])

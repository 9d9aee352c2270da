"""A disk under real QEMU, whose NBD server stands in for the guest's device.

Most writes go to a new cluster, so a qcow2 file grows during every fault.
"""

from __future__ import annotations

import errno
import itertools
import struct
import subprocess
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path
from random import Random

from e2e.aio_modes import BLOCK, DISCARD, FLUSH, READ, WRITE, ZERO, Queue, start_qemu
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from torture.disk_model import Violation
from torture.recorder import Recorder

FORMATS = ("raw", "qcow2")
CLUSTER_BYTES = 64 << 10
THINK_S = 0.4
MOST_BLOCKS = 200
"""It tracks only so many, since all are read after each fault."""
_ZEROS = bytes(BLOCK)
_ONLY_LEAKS = 3
"""The exit code of `qemu-img check` after a harmless crash."""
_REQUEST_MAGIC = 0x25609513


class QemuGuest:
    """Runs from `start` to `stop`, which enclose one fault.

    Attributes:
        may_fail: the present fault may cause errors, and lose unflushed writes.
    """

    def __init__(self, mount: Path, image_format: str, recorder: Recorder, rng: Random) -> None:
        self.mount = mount
        self.name = f"qemu.{image_format}"
        self.may_fail = False
        self._format = image_format
        self._recorder = recorder
        self._rng = rng
        self._new_offsets = itertools.count(0, CLUSTER_BYTES)
        self._versions: dict[int, list[bytes]] = {}
        """Offset -> the flushed block, and those written since."""
        self._stopping = threading.Event()
        self._running = ExitStack()
        create = ["qemu-img", "create", "-q", "-f", image_format, mount / self.name, "64G"]
        subprocess.run(create, check=True)

    def start(self) -> None:
        """Start QEMU, check what its last run has left, and begin to make requests."""
        stack, path = self._running, self.mount / self.name
        wait_for(path.exists, DEADLINE_S, f"{path} to appear")
        address = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "nbd"
        aio = self._rng.choice(["threads", "native", "io_uring"])
        self._recorder.note(f"QEMU starts on {path} with aio={aio}")
        start_qemu(stack, path, address, aio, False, self._format)
        self._queue = Queue(stack, address)
        self._queue.socket.settimeout(None)
        self.may_fail = False
        for offset, versions in self._versions.items():
            self._versions[offset] = [self._read(offset, versions)]
        self._flush()
        self._stopping.clear()
        stack.callback(self._recorder.spawn(self.name, self._work).join)

    def stop(self) -> None:
        """Flush, and end QEMU if it runs."""
        self._stopping.set()
        self._running.close()

    def finish(self) -> None:
        """Read all blocks once more, and have QEMU check a qcow2 file's tables."""
        self.start()
        self.stop()
        if self._format == "qcow2":
            check = ["qemu-img", "check", self.mount / self.name]
            done = subprocess.run(check, capture_output=True, text=True, check=False)
            if done.returncode not in (0, _ONLY_LEAKS):
                raise Violation(f"{self.name} is damaged: {done.stdout}{done.stderr}")

    def _work(self) -> None:
        try:
            while not self._stopping.wait(self._rng.uniform(0, THINK_S)):
                self._step()
            self._flush()
        except OSError as error:
            if not self.may_fail:
                raise Violation(f"I/O error that no fault excuses: {error}") from error
            self._recorder.note(f"crashed: {error}")

    def _step(self) -> None:
        rng = self._rng
        offset = next(self._new_offsets)
        self._versions[offset] = [_ZEROS]
        self._change(WRITE, offset, rng.randbytes(BLOCK))
        offset = rng.choice(list(self._versions))
        self._read(offset, self._versions[offset][-1:])
        if rng.random() < 0.2:
            self._change(ZERO, offset, _ZEROS)
        if len(self._versions) > MOST_BLOCKS:
            del self._versions[offset]
            # QEMU uses a discarded cluster again, and the file is to keep growing.
            if rng.random() < 0.5:
                self._call(DISCARD, offset, CLUSTER_BYTES)
        if rng.random() < 0.1:
            self._flush()

    def _change(self, kind: int, offset: int, block: bytes) -> None:
        self._versions[offset].append(block)
        self._call(kind, offset, BLOCK, block if kind == WRITE else b"")

    def _flush(self) -> None:
        self._call(FLUSH, 0, 0)
        for versions in self._versions.values():
            del versions[:-1]

    def _read(self, offset: int, allowed: list[bytes]) -> bytes:
        found = self._call(READ, offset, BLOCK)
        if found not in (self._versions[offset] if self.may_fail else allowed):
            raise Violation(f"{self.name} has a wrong block at {offset}: {found[:16]!r}")
        return found

    def _call(self, kind: int, offset: int, size: int, data: bytes = b"") -> bytes:
        header = struct.pack(">IHHQQI", _REQUEST_MAGIC, 0, kind, 0, offset, size)
        self._queue.socket.sendall(header + data)
        reply = self._queue.replies.read(16)
        if error := struct.unpack(">IIQ", reply)[1] if reply else errno.EPIPE:
            raise OSError(error, f"NBD request {kind} at {offset} of {self.name}")
        self._recorder.note(f"NBD request {kind} at {offset} done", f"{self._format} requests")
        return self._queue.replies.read(size if kind == READ else 0)

"""A stand-in for a VM: it uses one disk, moves between mounts, and has snapshots taken."""

from __future__ import annotations

import errno
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeVar

from torture.checked_io import USED, CheckedIo
from torture.direct_file import BLOCK, REGIONS, SCRATCH, DirectFile
from torture.disk_model import FORBIDDEN, ZEROS, DiskModel, Image, Violation, check, decode
from torture.recorder import Recorder
from torture.testbed import Remote, Testbed

MOVES = ("close", "locks", "handover")
"""How a disk gets to another mount. Each way has a VM and a disk of that name."""
RETRY_S = 0.1
TAKE_S = 120.0
KEPT = 2
"""How many snapshots and fenced files a VM keeps checking."""

T = TypeVar("T")


class MovingVm:
    """Acts in a thread of its own. Other threads call its methods while it is `pinned`.

    Attributes:
        host: index of the mount that it runs on.
    """

    def __init__(
        self,
        name: str,
        mounts: Sequence[Path],
        remote: Remote,
        recorder: Recorder,
        rng: Random,
        think_s: float,
        cold: Sequence[range],
    ) -> None:
        self.name = name
        self.host = rng.randrange(len(mounts))
        self.pinned = threading.Lock()
        self._mounts = mounts
        self._remote = remote
        self._recorder = recorder
        self._rng = rng
        self._think_s = think_s
        self._cold = cold
        self._snapshots: dict[str, Image] = {}
        self._tags = itertools.count(1)
        self._fenced: list[DirectFile] = []
        self._stopping = threading.Event()
        file = self._open(self.host)
        if name == "handover":
            os.setxattr(file.path, "user.sheepfs.handover", b"on")
        self._take(file)
        self.io = CheckedIo(file, DiskModel(dict.fromkeys(USED.union(*cold), ZEROS)), recorder)
        for region in cold:
            self.io.request("write", region)
        self.io.wide_flush(0)
        self.io.start(rng, think_s)
        self._thread = recorder.spawn(name, self._act)

    def _act(self) -> None:
        actions = [self._move, self._move, self._snapshot, self._check_snapshots, self._idle]
        while True:
            for action in self._rng.sample(actions, len(actions)):
                if self._stopping.wait(self._rng.uniform(0.5, 4)) or self._recorder.ended.is_set():
                    return
                with self.pinned, self.io.judging_errors():
                    if not self.io.crashed and not self._recorder.is_resting:
                        action()

    def other_host(self) -> int:
        """Choose a mount that it does not run on."""
        return self._rng.choice([n for n in range(len(self._mounts)) if n != self.host])

    @contextmanager
    def quiet(self) -> Iterator[None]:
        """Have no request in flight."""
        self.io.stop()
        yield
        self.io.start(self._rng, self._think_s)

    def _idle(self) -> None:
        with self.quiet():
            self._stopping.wait(self._rng.uniform(0, 2))

    # Moves -------------------------------------------------------------------------------------

    def _retry(self, attempt: Callable[[], T], *, may_be_busy: bool = False) -> T:
        """Repeat a step that needs etcd or the other host, which a fault may keep away."""
        deadline = time.monotonic() + TAKE_S
        while True:
            began = time.monotonic()
            try:
                return attempt()
            except OSError as error:
                self._recorder.note(f"refused: {error}")
                busy = may_be_busy and error.errno == errno.EBUSY
                excused = began < self._recorder.calm_since and error.errno != errno.ENOTCONN
                if not (busy or excused) or began > deadline or self._recorder.ended.wait(RETRY_S):
                    raise

    def _open(self, host: int, tag: str = "") -> DirectFile:
        path = self._mounts[host] / f"{self.name}{tag}.raw"
        return self._retry(partial(DirectFile, path, os.O_RDONLY if tag else os.O_RDWR, self._cold))

    def _take(self, file: DirectFile) -> None:
        attempt = file.lock if self.name == "locks" else partial(file.write, SCRATCH, 1)
        # close(2) does not wait until the mount has released the disk.
        self._retry(attempt, may_be_busy=self.name == "close")

    def _move(self) -> None:
        io, source = self.io, self.io.file
        self._recorder.note(f"moving from {source.path}")
        host = self.other_host()
        target = self._open(host)
        try:
            # A migration's target reads while the source runs, and must not keep what it saw.
            self._retry(target.read_regions)
            with self.quiet():
                io.flush()
                if self.name == "close":
                    source.close()
                elif self.name == "locks":
                    source.unlock()
                if self._rng.random() < 0.5:
                    io.model.check_crashed(self._retry(target.read_regions))
                self._take(target)
                io.file, self.host = target, host
                io.read_regions()
        except OSError:
            source.close()
            target.close()
            raise
        self._recorder.note(f"moved to {target.path}", "moves")
        if self.name == "handover":
            self.expect_fenced(source)
        else:
            source.close()

    # Files that must not write -------------------------------------------------------------------

    def _write_forbidden(self, file: DirectFile) -> None:
        file.write(self._rng.choice(REGIONS)[:BLOCK], FORBIDDEN)

    def expect_fenced(self, file: DirectFile) -> None:
        """Check, from now on, that a file which lost its disk fails."""
        with suppress(OSError):
            # A mount that does not know yet may accept the write into its cache.
            self._write_forbidden(file)
            file.flush()
            raise Violation(f"{file.path} lost its disk, and still writes and flushes")
        if self.name == "locks":
            with suppress(OSError):
                file.unlock()
        self._fenced.append(file)
        self._check_fenced()
        if len(self._fenced) > KEPT:
            self._fenced.pop(0).close()

    def _check_fenced(self) -> None:
        codes = errno.EIO, errno.ENOTCONN, errno.ECONNABORTED  # The last two: its host crashed.
        for file in self._fenced:
            with _must_fail(f"a write to the fenced {file.path}", *codes):
                self._write_forbidden(file)
            with _must_fail(f"a read of the fenced {file.path}", *codes):
                file.read(self._rng.choice(REGIONS))

    def read_elsewhere(self) -> None:
        """Check that another mount shows what is flushed, whatever it has cached."""
        with self.quiet(), closing(self._open(self.other_host())) as file:
            self.io.flush()
            self.io.model.check_read(self._retry(file.read_regions))

    def start_twice(self) -> None:
        """Check that another mount refuses a second writer."""
        file = self._open(self.other_host())
        with closing(file), _must_fail(f"a second writer's write to {file.path}", errno.EBUSY):
            self._write_forbidden(file)

    # Snapshots ---------------------------------------------------------------------------------

    def _sheepctl(self, *arguments: str) -> bool:
        """Return whether a command succeeded; only a fault excuses a failure."""
        began = time.monotonic()
        command = f"sheepctl {' '.join(arguments)}"
        self._recorder.note(command)
        error = self._remote(Testbed.try_sheepctl, *arguments)
        self._recorder.note(f"{command}: {error or 'done'}")
        if error and began > self._recorder.calm_since:
            raise Violation(f"{command} failed in a healthy cluster: {error}")
        return not error

    def _snapshot(self) -> None:
        io, tag = self.io, f"s{next(self._tags)}"
        with io.lock:
            window = io.model.begin_snapshot()
        taken = self._sheepctl("vdi", "snapshot", self.name, "--tag", tag)
        with io.lock:
            io.model.end_snapshot()
        if taken:
            self._snapshots[tag] = found = self._read_snapshot(tag)
            with io.lock:
                window.check(found, crashed=io.may_fail)
            self._recorder.note(f"snapshot {tag} is right", "snapshots")
        if len(self._snapshots) > KEPT:
            tag = self._rng.choice([*self._snapshots])
            del self._snapshots[tag]
            self._sheepctl("snapshot", "delete", f"{self.name}@{tag}", "--now")

    def _read_snapshot(self, tag: str) -> Image:
        with closing(self._open(self._rng.randrange(len(self._mounts)), f"@{tag}")) as file:
            return file.read_regions()

    def _check_snapshots(self) -> None:
        for tag, image in self._snapshots.items():
            check(self._read_snapshot(tag), image, f"snapshot {self.name}@{tag} changed")

    # After a fault -----------------------------------------------------------------------------

    def switch_off(self) -> None:
        """Make no more requests and close the disk, until `boot`."""
        self.io.crashed = True
        self.io.stop()
        self.io.file.close()

    def boot(self, host: int, *, read_first: bool = False) -> None:
        """Start again after a crash. Requests to the former file may still be in flight.

        Args:
            read_first: read before taking the disk, as a VM without locks does.
        """
        former = self.io
        former.crashed = True
        file = self._open(host)
        early = file.read_regions() if read_first else {}
        self._take(file)
        found = file.read_regions()
        with former.lock:
            former.model.check_crashed(found)
        if early:
            check(found, early, "data that was read after a crash changed")
        self.io, self.host = CheckedIo(file, DiskModel(found), self._recorder), host
        self.io.start(self._rng, self._think_s)
        self._recorder.note(f"booted from {file.path}", "reboots")

    def verify(self) -> None:
        """Check all data, and boot again if the fault has crashed the VM."""
        io = self.io
        self._recorder.note(f"verifying {io.file.path}")
        with io.judging_errors(), self.quiet():
            if io.may_fail and not io.crashed:
                io.flush()
                io.may_fail = False
            if not io.crashed:
                io.read_regions()
        if io.crashed:
            self.switch_off()
            self.boot(self._rng.randrange(len(self._mounts)))
        self._check_fenced()

    def shut_down(self) -> None:
        """Stop, and check the snapshots and the whole disk. The VM must not be pinned."""
        self._stopping.set()
        self._thread.join()
        self.io.stop()
        self.io.flush()
        self.io.read_regions()
        self._check_snapshots()
        for before, after in itertools.pairwise([*REGIONS, SCRATCH, *self._cold]):
            data = self.io.file.read_bytes(range(before.stop, after.start))
            if data != bytes(len(data)):
                found = decode(before.stop, data)
                check(found, dict.fromkeys(found, ZEROS), "data appeared that nobody wrote there")
        for file in (self.io.file, *self._fenced):
            file.close()


@contextmanager
def _must_fail(what: str, *codes: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in codes:
            raise Violation(f"{what} gave {error} instead of {errno.errorcode[codes[0]]}") from None
    else:
        raise Violation(f"{what} succeeded")

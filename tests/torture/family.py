"""Disks that are cloned, rolled back, copied and deleted, and get requests of any alignment.

Commands run between faults, so each must succeed. A fault then meets what they have left to do in
the background, open files with unflushed data, and requests to one of these.
"""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import StartError, wait_for
from torture.byte_model import ByteModel, check_bytes
from torture.disk_model import Violation
from torture.random_file import IO_REQUESTS, OBJECT_BYTES, RandomFile
from torture.recorder import Recorder
from torture.testbed import Remote, Testbed

MAX_SIZE = 2 * OBJECT_BYTES + 300_001
REQUESTS = 40
"""After each command."""
THINK_S = 0.5


class Family:
    """Only the thread that injects faults calls its methods.

    Args:
        light: one command between two faults, and few disks.

    Attributes:
        mount: where its disks are open. Snapshots are read on all mounts.
        may_fail: the present fault may cause errors, and lose unflushed writes.
    """

    def __init__(
        self, mounts: Sequence[Path], remote: Remote, recorder: Recorder, rng: Random, light: bool
    ) -> None:
        self.mount = rng.choice(mounts)
        self.may_fail = False
        self._mounts = mounts
        self._remote = remote
        self._recorder = recorder
        self._rng = rng
        self._steps, self._kept = (1, 2) if light else (6, 8)
        self._disks: list[RandomFile] = []
        self._snapshots: dict[tuple[RandomFile, str], bytes] = {}
        self._crashed: set[RandomFile] = set()
        self._names = (f"f{number}" for number in itertools.count(1))
        self._commands = self._all_commands()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._create().run(REQUESTS)

    def _all_commands(self) -> Iterator[Callable[[RandomFile], RandomFile]]:
        """Each returns the disk to go on with. Even the shortest run has the first two."""
        commands = [self._clone_snapshot, self._rollback, self._copy, self._clone]
        commands += [self._restore, self._snapshot, self._rename, self._restore_snapshot]
        while True:
            yield from commands
            self._rng.shuffle(commands)

    def change(self) -> None:
        """Run some commands, each followed by requests. The cluster must be healthy."""
        for command in itertools.islice(self._commands, self._steps):
            disk = command(self._rng.choice(self._disks))
            disk.verify()
            disk.run(REQUESTS)
            self._prune()

    # Commands ----------------------------------------------------------------------------------

    def _sheepctl(self, *arguments: str, count: str | None = None) -> Any:
        self._recorder.note(f"sheepctl {' '.join(arguments)}", count)
        return json.loads(self._remote(Testbed.sheepctl_when_free, *arguments))

    def _add(self, name: str, content: bytes) -> RandomFile:
        disk = RandomFile(
            _listed(self.mount, name),
            self._rng,
            content,
            direct=bool(self._disks) and self._rng.random() < 0.25,
            max_size=MAX_SIZE,
            note=partial(self._recorder.note, count="file requests"),
        )
        self._disks.append(disk)
        return disk

    def _create(self) -> RandomFile:
        name = next(self._names)
        (self.mount / f"{name}.raw").touch()
        disk = self._add(name, b"")
        disk.truncate()
        return disk

    def _snapshot(self, disk: RandomFile) -> RandomFile:
        tag = next(self._names)
        self._sheepctl("vdi", "snapshot", disk.path.stem, "--tag", tag, count="snapshots")
        self._snapshots[disk, tag] = bytes(disk.model.content)
        disk.model.flushed()
        return disk

    def _tag_of(self, disk: RandomFile) -> str:
        """Choose one of its snapshots, which is taken first if there is none."""
        if not self._tags(disk):
            self._snapshot(disk).run(5, {"write": 1})
        return self._rng.choice(self._tags(disk))

    def _tags(self, disk: RandomFile) -> list[str]:
        return [tag for owner, tag in self._snapshots if owner is disk]

    def _clone(self, disk: RandomFile) -> RandomFile:
        name = next(self._names)
        self._sheepctl("vdi", "clone", disk.path.stem, name, count="clones")
        disk.model.flushed()
        return self._add(name, bytes(disk.model.content))

    def _clone_snapshot(self, disk: RandomFile) -> RandomFile:
        tag, name = self._tag_of(disk), next(self._names)
        self._sheepctl("vdi", "clone", f"{disk.path.stem}@{tag}", name, count="clones")
        return self._add(name, self._snapshots[disk, tag])

    def _rollback(self, disk: RandomFile) -> RandomFile:
        tag = self._tag_of(disk)
        disk.close()
        self._sheepctl("vdi", "rollback", disk.path.stem, tag, count="rollbacks")
        disk.model = ByteModel(self._snapshots[disk, tag])
        return disk

    def _copy(self, source: RandomFile) -> RandomFile:
        target = self._rng.choice(self._disks)
        if target is source:
            target = self._create()
        target.copy_from(source)
        return target

    def _rename(self, disk: RandomFile) -> RandomFile:
        path = disk.path.with_stem(next(self._names))
        self._recorder.note(f"rename {disk.path.name} {path.name}")
        disk.path = disk.path.rename(path)
        return disk

    def _restore(self, disk: RandomFile) -> RandomFile:
        disk.close()
        self._through_trash("vdi", disk.path.stem)
        return disk

    def _restore_snapshot(self, disk: RandomFile) -> RandomFile:
        self._through_trash("snapshot", f"{disk.path.stem}@{self._tag_of(disk)}")
        return disk

    def _through_trash(self, kind: str, name: str) -> None:
        self._sheepctl(kind, "delete", name)
        self._sheepctl("trash", "restore", name, count="restores")
        _listed(self.mount, name)

    def _prune(self) -> None:
        """Delete any disk or snapshot that is too many, also the origin of others."""
        if len(self._disks) > self._kept:
            disk = self._disks.pop(self._rng.randrange(len(self._disks)))
            disk.verify()
            disk.close()
            for tag in self._tags(disk):
                self._forget_snapshot(disk, tag)
            self._sheepctl("vdi", "delete", disk.path.stem, "--with-snapshots", "--now")
        if len(self._snapshots) > self._kept:
            disk, tag = self._rng.choice([*self._snapshots])
            self._forget_snapshot(disk, tag)
            self._sheepctl("snapshot", "delete", f"{disk.path.stem}@{tag}", "--now")

    def _forget_snapshot(self, disk: RandomFile, tag: str) -> None:
        """Check it for the last time."""
        path = _listed(self._rng.choice(self._mounts), f"{disk.path.stem}@{tag}")
        check_bytes(path.read_bytes(), self._snapshots.pop((disk, tag)), path.name)

    # Faults ------------------------------------------------------------------------------------

    def kill_command(self) -> None:
        """Kill sheepctl at any moment: its command has happened as a whole, or not at all."""
        self.rest()
        disk, new = self._rng.choice(self._disks), next(self._names)
        name, tag = disk.path.stem, self._tag_of(disk)
        disk.write()
        content = bytes(disk.model.content)
        rest = {"snapshot": ["--tag", new], "clone": [new], "rollback": [tag]}
        command = self._rng.choice([*rest])
        if command == "rollback" or self._rng.random() < 0.5:
            disk.close()
        arguments = "vdi", command, name, *rest[command]
        killed = self._remote(Testbed.kill_sheepctl, self._rng.uniform(0.3, 1), *arguments)
        self._recorder.note(f"sheepctl {' '.join(arguments)}: {'killed' if killed else 'ended'}")
        _wait(lambda: not self._remote(Testbed.has_requests), "a killed command's request to end")
        disk.close()
        self._wait_released([disk])
        if command == "rollback":
            if disk.path.read_bytes() != content:
                disk.model = ByteModel(self._snapshots[disk, tag])
        elif command == "clone":
            if any(vdi["name"] == f"{new}.raw" for vdi in self._sheepctl("vdi", "list")):
                self._add(new, content)
        elif any(found["tag"] == new for found in self._sheepctl("snapshot", "list", name)):
            self._snapshots[disk, new] = content

    def _wait_released(self, disks: Sequence[RandomFile]) -> None:
        """A mount releases a closed file a little later; a dead process, when its lease ends."""
        names = {disk.path.name for disk in disks}

        def is_released() -> bool:
            return not any(
                v["held_by"] for v in self._sheepctl("vdi", "list") if v["name"] in names
            )

        _wait(is_released, f"the release of {', '.join(sorted(names))}")

    def start(self) -> None:
        """Make requests in a thread, until `stop`."""
        disk = self._rng.choice(self._disks)
        disk.write()  # Takes the disk, which the fault may prevent.
        self._stopping.clear()
        self._thread = self._recorder.spawn("family", partial(self._work, disk))

    def _work(self, disk: RandomFile) -> None:
        with self._judging_errors(disk):
            while not self._stopping.wait(self._rng.uniform(0, THINK_S)):
                if self._recorder.ended.is_set():
                    return
                if not self._recorder.is_resting:
                    disk.run(1, IO_REQUESTS)

    def stop(self) -> None:
        """Make no more requests. One may still be in flight."""
        self._stopping.set()

    def rest(self) -> None:
        """Have no request in flight, and nothing to flush."""
        self.stop()
        if self._thread:
            self._thread.join()
        for disk in self._disks:
            if disk not in self._crashed:
                with self._judging_errors(disk):
                    disk.flush()

    def close(self) -> None:
        """Close all disks, as a VM does when it is shut down."""
        self.rest()
        for disk in self._disks:
            if disk not in self._crashed:
                with self._judging_errors(disk):
                    disk.close()

    @contextmanager
    def _judging_errors(self, disk: RandomFile) -> Iterator[None]:
        try:
            try:
                yield
            except Violation:
                if self.may_fail:
                    disk.flush()  # Unflushed writes may be lost, but then no flush may succeed.
                raise
        except OSError as error:
            if not self.may_fail:
                raise Violation(f"I/O error that no fault excuses: {error}") from error
            self._recorder.note(f"{disk.path.name} crashed: {error}")
            self._crashed.add(disk)

    def verify(self) -> None:
        """Check all disks after a fault."""
        self.rest()
        has_crashed = self.may_fail
        if has_crashed:
            for disk in self._disks:
                disk.abandon()
            self._wait_released(self._disks)
            self.may_fail = False
        while self._crashed:
            self._crashed.pop().recover()
        for disk in self._disks:
            disk.verify()
            if has_crashed:
                disk.write()  # Only a writer takes a disk from a host that may be alive (I6).

    def shut_down(self) -> list[str]:
        """Check the snapshots and close the disks; return the disks' names."""
        for disk, tag in [*self._snapshots]:
            self._forget_snapshot(disk, tag)
        for disk in self._disks:
            disk.close()
        return [disk.path.stem for disk in self._disks]


def _listed(mount: Path, name: str) -> Path:
    path = mount / f"{name}.raw"
    _wait(path.exists, f"{path} to appear")
    return path


def _wait(condition: Callable[[], object], what: str) -> None:
    try:
        wait_for(condition, DEADLINE_S, what)
    except StartError as error:
        raise Violation(f"waiting for {error}") from error

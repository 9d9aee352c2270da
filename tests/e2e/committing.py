"""A virtual machine that commits to databases, and what it was told is durable."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from e2e.guest import Guest, assert_alive, control
from e2e.tpm import Tpm
from sheepctl.quickstart.processes import StartError, wait_for

DATABASES = ("wal", "truncate", "delete")
"""Named after SQLite's journal modes. Of these, `delete` is durable only with `synchronous=EXTRA`:
with FULL, SQLite does not sync the directory that it removes its journal from."""
BOOT_S = 300.0
COMMITS_S = 300.0
SOCKET_S = 30.0
MIGRATION_S = 120.0
_COMMITTED = re.compile(r"^COMMITTED (\w+) (\d+)\r?$", re.MULTILINE)
_FOUND = re.compile(r"^FOUND (\w+) (.*?)\r?\n", re.MULTILINE)
_ENDED = re.compile(r"^ENDED (\w+)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Qemu:
    """One QEMU: its process, the guest's disk and console, and the socket of its monitor."""

    process: subprocess.Popen[bytes]
    disk: Path
    console: Path
    monitor: Path
    tpm: Tpm | None = None

    def text(self) -> str:
        """What the guest has said so far."""
        return self.console.read_text(errors="replace")

    def quit(self) -> None:
        """Have it close its disk, shut its TPM down and exit."""
        with suppress(OSError):  # It may exit before it answers.
            control(self.monitor, "quit")
        self.process.wait(60)
        if self.tpm:
            self.tpm.process.wait(60)

    def end(self) -> None:
        """End it like a power cut of its host."""
        self.process.kill()
        self.process.wait(60)
        if self.tpm:
            self.tpm.end()


class Commits:
    """What a guest was told is durable, by what it says on its console.

    Attributes:
        acknowledged: database -> the number of its last row whose commit the guest has seen.
    """

    def __init__(self) -> None:
        self.acknowledged = dict.fromkeys(DATABASES, 0)

    def take(self, text: str) -> dict[str, int]:
        """Learn what was committed."""
        for name, number in _COMMITTED.findall(text):
            self.acknowledged[name] = max(self.acknowledged[name], int(number))
        return dict(self.acknowledged)

    def are_there(self, text: str) -> bool:
        """Return whether the guest has read all databases since its start.

        AssertionError: they do not have what was committed.
        """
        found = _FOUND.findall(text)
        for name, said in found:
            integrity, *numbers = said.split(" ")
            assert integrity == "ok", f"{name}: {said}"
            last, count, highest, wrong = map(int, numbers)
            assert last == count == highest, f"{name}: rows are missing: {said}"
            assert wrong == 0, f"{name}: rows hold something else: {said}"
            told = self.acknowledged[name]
            assert told <= last, f"{name}: row {told} was committed, the last one is {last}"
        return len(found) == len(DATABASES)

    def wait_more(self, console: Callable[[], str], count: int) -> set[str]:
        """Wait for so many more commits to each database.

        Returns:
            Those that take none any more.
        """
        before = self.take(console())
        ended: set[str] = set()

        def enough() -> bool:
            nonlocal ended
            text = console()
            now, ended = self.take(text), set(_ENDED.findall(text))
            return all(name in ended or now[name] >= before[name] + count for name in DATABASES)

        try:
            wait_for(enough, COMMITS_S, f"{count} commits to each database")
        except StartError as error:
            raise StartError(f"{error}; before: {before}; console: {console()[-3000:]}") from error
        return ended


class Machine:
    """A guest with a disk, which is booted again and again.

    Attributes:
        tpm_state: the file in which its TPM keeps its state; None: it has no TPM.
        boots: how often it was.
        acknowledged: see `Commits`.
    """

    def __init__(
        self, guest: Guest, disk: Path, directory: Path, tpm_state: Path | None = None
    ) -> None:
        self._guest = guest
        self.disk = disk
        self.tpm_state = tpm_state
        self._directory = directory
        self.boots = 0
        self._commits = Commits()
        self.acknowledged = self._commits.acknowledged
        self._started = 0
        self._qemu: Qemu | None = None

    @property
    def qemu(self) -> Qemu:
        """The one in which it runs."""
        assert self._qemu is not None
        return self._qemu

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """QEMU, which runs."""
        return self.qemu.process

    def _start(self, disk: Path, tpm_state: Path | None, task: str, *options: str) -> Qemu:
        self._started += 1
        console = self._directory / f"console{self._started}"
        monitor = self._directory / f"monitor{self._started}"
        qmp = ("-qmp", f"unix:{monitor},server=on,wait=off")
        tpm = None
        if tpm_state:
            tpm = Tpm(tpm_state, self._directory / f"tpm{self._started}")
            options += tpm.options
        process = self._guest.boot(disk, task, console, *qmp, *options)
        return Qemu(process, disk, console, monitor, tpm)

    def console(self) -> str:
        """Return what the guest has said; AssertionError if it gave up, or QEMU has ended."""
        text = self.qemu.text()
        assert_alive(text)
        assert self.process.poll() is None, f"QEMU ended: {text[-3000:]}"
        return text

    def boot(self, *, fsck: bool = False) -> None:
        """Boot, check the file system and what the databases hold; then it commits more.

        Args:
            fsck: have e2fsck repair what the kernel leaves to it after errors.
        """
        self.boots += 1
        task = "commit new" if self.boots == 1 else "commit fsck" if fsck else "commit"
        self._qemu = self._start(self.disk, self.tpm_state, task)
        wait_for(
            lambda: self._commits.are_there(self.console()),
            BOOT_S,
            "the guest to read its databases",
        )

    def commits(self) -> dict[str, int]:
        """Return each database's last row whose commit the guest has seen."""
        return self._commits.take(self.qemu.text())

    def ended(self) -> set[str]:
        """Return which databases take no commits any more: SQLite has met an error."""
        return set(_ENDED.findall(self.qemu.text()))

    def wait_commits(self, count: int) -> set[str]:
        """Wait for so many more commits to each database.

        Returns:
            Those that take none any more.
        """
        return self._commits.wait_more(self.console, count)

    @contextmanager
    def moving(
        self, disk: Path, tpm_state: Path | None = None, **parameters: int
    ) -> Iterator[Qemu]:
        """Move it, while it runs, to another QEMU, which sees the same disk at another path.

        Gives the target. If the move is completed in the block, it runs there from then on; else
        it goes on where it is, and the target is ended.

        Args:
            tpm_state: where the target sees the state of the TPM.
            parameters: of the migration, as QEMU names them.
        """
        source = self.qemu
        incoming = self._directory / f"incoming{self._started}"
        target = self._start(disk, tpm_state, "commit", "-incoming", f"unix:{incoming}")
        try:
            wait_for(incoming.exists, SOCKET_S, "the target of the migration")
            if parameters:
                control(source.monitor, "migrate-set-parameters", **parameters)
            control(source.monitor, "migrate", uri=f"unix:{incoming}")
            yield target
            if self.qemu is source and self.migration()["status"] == "completed":
                self.go_on_in(target)
        finally:
            (target if self.qemu is source else source).end()

    def go_on_in(self, target: Qemu) -> None:
        """Follow the guest to the target of a completed move; the source still exists."""
        self.commits()
        self._qemu = target

    def migration(self) -> dict[str, Any]:
        """Tell of the move that goes on, as QEMU does."""
        state: dict[str, Any] = control(self.qemu.monitor, "query-migrate")
        return state

    def wait_migration(self, status: str) -> dict[str, Any]:
        """Wait until the move is so far; AssertionError if it failed unexpectedly."""

        def there() -> bool:
            state = self.migration()
            assert state["status"] in (status, "setup", "active", "device", "cancelling"), state
            return bool(state["status"] == status)

        wait_for(there, MIGRATION_S, f"the move to be {status}")
        return self.migration()

    def kill(self) -> None:
        """End it like a power cut of its host, if it runs."""
        if self._qemu is not None:
            self._qemu.end()
            self.commits()
            self._qemu = None

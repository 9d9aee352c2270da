"""The state machines of a mount's disks (`sheepfs.core.holding`), as its journal stores them.

Always holds:
- Each step is one record of the journal, written before anything is done because of it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sheepfs.core.holding import DEAD, Disk, Event, File, Hold

HOLDS = "holds"
"""The document's key for the machines: VDI -> [state of the disk, {handle: state of the file}]."""
HELD = "held"
"""The document's key for the VDIs that the process holds: id -> sheepfs.volume.unstored."""
FILES = "files"
"""The document's key for the files that work: handle -> [VDI, writable, request that opened it]."""
LOCKS = "locks"
"""The document's key for their locks: VDI -> list of `sheepfs.mount.locks.Lock`."""
UNREPORTED = "unreported"
"""The document's key for failed flushes that no request waited for: handle -> errno."""
_UNUSED = Hold()


class HoldTable:
    """The state of each disk, by its id.

    Args:
        change: merges a change into the journal.

    Attributes:
        unreported: open file -> the errno that its next fsync must fail with.
    """

    def __init__(self, change: Callable[[Mapping[str, Any]], None]) -> None:
        self._change = change
        self._holds: dict[int, Hold] = {}
        self.unreported: dict[int, int] = {}

    def __getitem__(self, vdi: int) -> Hold:
        return self._holds.get(vdi, _UNUSED)

    def __setitem__(self, vdi: int, hold: Hold) -> None:
        for fh in self[vdi].files.keys() - hold.files.keys():
            self.forget_error(fh)
        if hold == _UNUSED:
            self._holds.pop(vdi, None)
            self._change({HOLDS: {str(vdi): None}})
        elif hold != self[vdi]:
            self._holds[vdi] = hold
            files = {str(fh): file for fh, file in hold.files.items()}
            self._change({HOLDS: {str(vdi): [hold.disk, files]}})

    def fail_release(self, vdi: int, code: int) -> None:
        """A release could not flush: the next fsync of each writable file reports that."""
        if self[vdi].disk is Disk.RELEASING:
            failed = {fh: code for fh, file in self[vdi].files.items() if file is File.WRITABLE}
            self.unreported |= failed
            self._change({UNREPORTED: {str(fh): code for fh in failed}})

    def keep_error(self, fh: int, code: int) -> None:
        """A file's flush failed while no request waited for it: its next fsync reports that."""
        if self.find(fh):
            self.unreported[fh] = code
            self._change({UNREPORTED: {str(fh): code}})

    def forget_error(self, fh: int) -> None:
        """Drop a file's unreported error, once its program has got it or has closed the file."""
        if self.unreported.pop(fh, 0):
            self._change({UNREPORTED: {str(fh): None}})

    def find(self, fh: int) -> int:
        """Return the VDI that a handle belongs to; 0 if there is none."""
        return next((vdi for vdi, hold in self._holds.items() if fh in hold.files), 0)

    def to_resume(self) -> list[int]:
        """Return the VDIs that wait to be attached again."""
        return [vdi for vdi, hold in self._holds.items() if hold.resumes]

    def restart(self, document: Mapping[str, Any], *, is_current: bool) -> None:
        """Load what the previous process left, and tell each machine that it has ended.

        Args:
            is_current: False: that process knew only version 1, which has no machines.
        """
        found = _decode(document) if is_current else _migrate(document)
        given = document.get(FILES, {})
        self.unreported |= {int(fh): code for fh, code in document.get(UNREPORTED, {}).items()}
        for vdi, hold in found.items():
            # The others were the process's own, or their programs never got them.
            files = {fh: f for fh, f in hold.files.items() if str(fh) in given or f in DEAD}
            hold = Hold(hold.disk, files)
            if hold.disk is Disk.RELEASING and str(vdi) not in document.get(HELD, {}):
                hold = hold.after(Event.DETACHED)  # All is flushed; only the lock may be left.
            self[vdi] = hold.after(Event.RESTART)
        for fh in [fh for fh in self.unreported if not self.find(fh)]:
            self.forget_error(fh)


def _decode(document: Mapping[str, Any]) -> dict[int, Hold]:
    return {
        int(vdi): Hold(Disk(disk), {int(fh): File(file) for fh, file in files.items()})
        for vdi, (disk, files) in document.get(HOLDS, {}).items()
    }


def _migrate(document: Mapping[str, Any]) -> dict[int, Hold]:
    """Derive the machines from version 1.

    It does not say which files have written, so all that may have are writers. Restoring their
    locks corrects that for those that have any.
    """
    files: dict[int, dict[int, File]] = {
        vdi: {fh: file for fh, file in hold.files.items() if file in DEAD}
        for vdi, hold in _decode(document).items()
    }
    held = set()
    for fh, (vdi, writable, _) in document.get(FILES, {}).items():
        file = File.WRITABLE if writable else File.READER
        # An empty entry is an attach that was not granted.
        if writable and document.get(HELD, {}).get(str(vdi)):
            held.add(vdi)
            file = File.WRITER
        files.setdefault(vdi, {}).setdefault(int(fh), file)
    return {vdi: Hold(Disk.HELD if vdi in held else Disk.FREE, its) for vdi, its in files.items()}

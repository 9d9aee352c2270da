"""Fencing tokens: the highest one seen for each VDI, which outlives every crash (I6).

Always holds:
- Each token is in two files before it is acknowledged, so one bad sector loses none. Only if
  the second was missing at a start on a full disk does it wait for room.
- The second file is in `tmp/`, which older versions empty at startup: they do not update it, so it
  must not survive them.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping

from sheepfs.core.errors import CorruptError, ShortageError
from sheepfs.core.fence_table import ID_END, FenceTable
from storaged.store.disk import Disk, DiskHealth, fits
from storaged.store.recordlog import RecordLog

log = logging.getLogger(__name__)
SECOND = "tmp/tokens.second"
_SLACK = 4096
"""Superseded records that a file may hold before it is rewritten."""


class TokenLog:
    """Highest token of each VDI, kept in `tokens.log` and a second copy. Thread-safe.

    Args:
        allow_ranges: called before a range of ids is stored (sheepfs.core.fence_table).
    """

    def __init__(
        self, disk: Disk, health: DiskHealth, allow_ranges: Callable[[], None] = lambda: None
    ) -> None:
        paths = ("tokens.log", SECOND)
        self._logs = [RecordLog(disk, path, b"SHEEPTOK", "<QQ") for path in paths]
        self._disk = disk
        self._health = health
        self._lock = threading.Lock()
        self._allow_ranges = allow_ranges
        self._table = FenceTable()

    def create(self) -> None:
        """Make empty files (OSError)."""
        self._rewrite()

    def read(self) -> tuple[dict[int, int], bool]:
        """Return VDI -> highest token, and whether a stored token may be lost (OSError).

        Nothing is changed.
        """
        tokens: dict[int, int] = {}
        found = [records.load() for records in self._logs]
        for good, _ in found:
            for vdi, token in good:
                tokens[vdi] = max(token, tokens.get(vdi, 0))
        return tokens, all(is_damaged for _, is_damaged in found)

    def load(self) -> None:
        """Read the files and rewrite them compactly.

        Raises:
            CorruptError: a stored token is lost. A node that forgot whom it fenced must not serve;
                its data directory must be recreated and resynced from the peers.
            OSError: the disk failed.
        """
        tokens, damaged = self.read()
        self._table = FenceTable(tokens)
        if damaged:
            raise CorruptError("tokens.log is damaged: recreate the data directory")
        first, second = self._logs
        first.start(self._table.tokens.items())
        if SECOND.removeprefix("tmp/") in self._disk.listdir("tmp"):
            second.start(self._table.tokens.items())
        else:
            fits(second.rewrite, self._table.tokens.items())

    def all(self) -> dict[int, int]:
        """Return a copy: VDI -> highest token."""
        with self._lock:
            return dict(self._table.tokens)

    def highest(self) -> int:
        """Return the highest token of all, without waiting for a write."""
        return self._table.highest

    def set(self, vdi: int, token: int) -> None:
        """Raise the token of a VDI durably; a lower one changes nothing. As `set_all`."""
        self.set_all({vdi: token})

    def set_all(self, tokens: Mapping[int, int]) -> None:
        """Raise the tokens of some VDIs durably, with as few syncs as for one. Blocks.

        Raises:
            ShortageError: the files cannot grow; nobody may count on the tokens.
            DiskError: the disk failed; the store is out of use.
        """
        with self._lock:
            self._health.check()
            new = {vdi: t for vdi, t in tokens.items() if t > self._table.tokens.get(vdi, 0)}
            if not new:
                return
            if max(new) >= ID_END:
                self._allow_ranges()
            known = False
            try:
                for records in self._logs:
                    if records.is_started:
                        self._health.insist(records.append, list(new.items()))
                self._table.learn(new)
                known = True
                if (
                    self._logs[0].count > len(self._table.tokens) + _SLACK
                    or not self._logs[1].is_started
                ):
                    self._rewrite()
            except OSError as error:
                refused = self._health.refuse(error, "tokens.log")
                # Without space to compact the files, the long ones stay in use.
                if not (known and isinstance(refused, ShortageError)):
                    raise refused from error

    def replace_all(self, tokens: Mapping[int, int]) -> None:
        """Replace all tokens, even by lower ones. Raises as `set_all`; then close the log."""
        with self._lock:
            self._health.check()
            self._table = FenceTable(tokens)
            try:
                self._health.insist(self._rewrite)
            except OSError as error:
                raise self._health.refuse(error, "tokens.log") from error

    def repair(self) -> None:
        """Rewrite both files if either is damaged on disk. Blocks.

        Raises DiskError: the disk failed; the store is out of use.
        """
        with self._lock:
            self._health.check()
            try:
                if not all([records.is_intact() for records in self._logs]):
                    log.error("tokens.log or its copy is damaged: both are rewritten")
                    self._rewrite()
            except OSError as error:
                refused = self._health.refuse(error, "tokens.log")
                if not isinstance(refused, ShortageError):
                    raise refused from error

    def close(self) -> None:
        """Close the files."""
        with self._lock:
            for records in self._logs:
                records.close()

    def _rewrite(self) -> None:
        for records in self._logs:
            records.rewrite(self._table.tokens.items())

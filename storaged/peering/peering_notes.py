"""What peering keeps in the data directory (docs/internals/on-disk.md).

A note that is missing or damaged reads as empty: the node then claims nothing, and still starts.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import trio
from xxhash import xxh3_64_hexdigest

from sheepfs.core.errors import MALFORMED, DiskError, SheepError, ShortageError
from storaged.peering.evidence import Baseline, Group, Served
from storaged.replica.local import Local

log = logging.getLogger(__name__)

FORMAT = 1
SERVED = "served"
DIVERGED = ("diverged", "diverged.second")
"""Written twice: without it, quarantine would expire these copies."""
OVERRULED = ("overruled", "overruled.second")
PAUSE_S = 0.1
FULL_PAUSE_S = 5.0
_BASELINE = re.compile(r"baseline\.(\d+)\.(\d+)")


class Kept(NamedTuple):
    """Why a copy in quarantine counts as diverged or overruled.

    Attributes:
        is_newer: the group went on with an older version; else without the object.
        was_suspect: blocks that differ from its table may be unflushed writes.
    """

    is_newer: bool
    was_suspect: bool


def encode_note(content: Any) -> bytes:
    """Return a line of JSON, and a line with its checksum."""
    body = json.dumps({"format": FORMAT, "content": content}, separators=(",", ":")).encode()
    return b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode())


def decode_note(data: bytes) -> Any:
    """Return the content of a note. Raises one of MALFORMED."""
    body, check = data.splitlines()
    note = json.loads(body)
    if check.decode() != xxh3_64_hexdigest(body) or note["format"] != FORMAT:
        raise ValueError("wrong checksum or format")
    return note["content"]


class Notes:
    """The notes of one node. Whoever changes an attribute calls the matching `*_changed`.

    Attributes:
        served: this node's record of each group.
        examined: the epoch of the last baseline that its copies of a group were compared with.
        baselines: group -> node that was not compared -> what the group had then.
        diverged: (object, version) in quarantine that must not expire.
        overruled: likewise, but they need no operator.
    """

    def __init__(self, local: Local) -> None:
        self.served: dict[Group, Served] = {}
        self.examined: dict[Group, int] = {}
        self.baselines: dict[Group, dict[int, Baseline]] = {}
        self.diverged: dict[tuple[int, int], Kept] = {}
        self.overruled: dict[tuple[int, int], Kept] = {}
        self._local = local
        self._directory = local.store.directory
        self._unsaved: dict[str, Callable[[], Any]] = {}
        self._news = trio.Event()
        self._saving = trio.Lock()
        for name in self._directory.disk.listdir(""):
            if name in (SERVED, *DIVERGED, *OVERRULED) or _BASELINE.fullmatch(name):
                try:
                    self._load(name, decode_note(self._directory.note(name)))
                except (*MALFORMED, SheepError) as error:
                    log.error("the file %s is damaged, and ignored: %s", name, error)

    def _load(self, name: str, content: Any) -> None:
        if match := _BASELINE.fullmatch(name):
            group = int(match[1]), int(match[2])
            self.baselines[group] = {node: Baseline.parse(*rest) for node, *rest in content}
        elif name == SERVED:
            self.served = {(pool, pg): Served.parse(row) for pool, pg, row in content[0]}
            self.examined = {(pool, pg): epoch for pool, pg, epoch in content[1]}
        else:
            kept = self.diverged if name in DIVERGED else self.overruled
            kept |= {(oid, version): Kept(*row) for oid, version, row in content}

    def served_changed(self) -> None:
        """Save `served` and `examined` soon."""
        self._changed(SERVED, lambda: [_rows(self.served), _rows(self.examined)])

    def diverged_changed(self) -> None:
        """Save `diverged` soon."""
        for name in DIVERGED:
            self._changed(name, lambda: _rows(self.diverged))

    def overruled_changed(self) -> None:
        """Save `overruled` soon."""
        for name in OVERRULED:
            self._changed(name, lambda: _rows(self.overruled))

    def set_baselines(self, group: Group, baselines: dict[int, Baseline]) -> None:
        """Replace the baselines of a group, and save them soon."""
        if baselines:
            self.baselines[group] = baselines
        elif self.baselines.pop(group, None) is None:
            return
        self._changed("baseline.{}.{}".format(*group), partial(_baseline_rows, baselines))

    def lower_baselines(self, group: Group, versions: Mapping[int, int]) -> None:
        """Make no baseline of a group claim more than these versions; 0 is none."""
        baselines = self.baselines.get(group, {})
        for had in (baseline.versions for baseline in baselines.values()):
            had.update({oid: now for oid, now in versions.items() if 0 < now < had.get(oid, 0)})
        self.set_baselines(group, baselines)

    def _changed(self, name: str, content: Callable[[], Any]) -> None:
        self._unsaved[name] = content
        self._news.set()

    async def run(self) -> None:
        """Save changes until cancelled, or until the disk fails."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            try:
                await self.save()
            except ShortageError:
                self._news.set()
                await trio.sleep(FULL_PAUSE_S)
            except DiskError as error:
                self._local.disk.failed(error)
                return
            await trio.sleep(PAUSE_S)

    async def save(self) -> None:
        """Make all changes durable. Raises ShortageError, DiskError."""
        async with self._saving:
            for name in list(self._unsaved):
                content = self._unsaved[name]
                await trio.to_thread.run_sync(self._write, name, content())
                if self._unsaved[name] is content:
                    del self._unsaved[name]

    def _write(self, name: str, content: Any) -> None:
        self._directory.write_note(name, encode_note(content))
        if not content:
            with suppress(OSError):  # If it stays or comes back, it is empty.
                self._directory.disk.unlink(name)


def _rows(table: dict[tuple[int, int], Any]) -> list[Any]:
    return [(*key, value) for key, value in table.items()]


def _baseline_rows(baselines: dict[int, Baseline]) -> list[Any]:
    return [(n, b.epoch, b.witnesses, list(b.versions.items())) for n, b in baselines.items()]

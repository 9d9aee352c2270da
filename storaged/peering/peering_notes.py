"""What peering keeps in the data directory (docs/internals/on-disk.md).

A note that is missing or damaged reads as empty: the node then claims nothing, and still starts.

A group's children inherit what is noted of it, however many splits the node has missed. So each
note says how many groups there were, and a parent's baselines are saved after its children's.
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

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, DiskError, SheepError, ShortageError
from sheepfs.core.splitting import MAX_GROUPS, children, first_count
from storaged.peering.evidence import Baseline, Group, Served
from storaged.replica.local import Local

log = logging.getLogger(__name__)

FORMAT = 1
SPLIT_FORMAT = 2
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


def encode_note(content: Any, counts: Mapping[int, int] | None = None) -> bytes:
    """Return a line of JSON, and a line with its checksum. `counts`: of the split pools' groups."""
    head = {"format": SPLIT_FORMAT, "groups": counts} if counts else {"format": FORMAT}
    body = json.dumps({**head, "content": content}, separators=(",", ":")).encode()
    return b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode())


def decode_note(data: bytes) -> Any:
    """Return the content of a note. Raises one of MALFORMED."""
    return _decode(data)[0]


def _decode(data: bytes) -> tuple[Any, dict[int, int]]:
    body, check = data.splitlines()
    note = json.loads(body)
    if check.decode() != xxh3_64_hexdigest(body) or note["format"] not in (FORMAT, SPLIT_FORMAT):
        raise ValueError("wrong checksum or format")
    return note["content"], {int(pool): int(n) for pool, n in note.get("groups", {}).items()}


class Notes:
    """The notes of one node. Whoever changes an attribute calls the matching `*_changed`.

    Attributes:
        served: this node's record of each group.
        served_at_start: those that it began this run with.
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
        self._counts: dict[str, Mapping[int, int]] = {}
        """Note -> split pool -> how many groups it had, as far as that note is concerned."""
        self._followed: Mapping[int, int] = {}
        self._news = trio.Event()
        self._saving = trio.Lock()
        for name in self._directory.disk.listdir(""):
            if name in (SERVED, *DIVERGED, *OVERRULED) or _BASELINE.fullmatch(name):
                try:
                    content, self._counts[name] = _decode(self._directory.note(name))
                    self._load(name, content)
                except (*MALFORMED, SheepError) as error:
                    log.error("the file %s is damaged, and ignored: %s", name, error)
        self.served_at_start = dict(self.served)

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

    def follow_splits(self, cluster_map: ClusterMap) -> None:
        """Let children inherit, before anything is noted by a new map."""
        counts = {pool: len(cluster_map.pools[pool]) for pool in cluster_map.splits}
        if counts == self._followed:
            return
        self._followed = counts

        def heirs(name: str, group: Group) -> list[Group]:
            count = self._counts.get(name, {}).get(group[0]) or first_count(cluster_map, group[0])
            return children(cluster_map, group, count)[1:]

        def matters(pool: int, pg: int) -> bool:
            # Or the first nodes of a cluster would have a record of every group for good.
            members = cluster_map.pools[pool][pg]
            nodes = *members.members, *members.away, *cluster_map.mark(pool, pg).nodes
            return self._local.gate.node in nodes or self._directory.catalog.may_have_group(
                pool, pg
            )

        tables: list[dict[Group, Any]] = [self.served, self.served_at_start, self.examined]
        for table in tables:
            table.update({h: table[g] for g in table for h in heirs(SERVED, g) if matters(*h)})
        self.served_changed()
        for group in sorted(self.baselines, reverse=True):
            if others := heirs(_baseline_name(group), group):
                parts = {n: b.split(counts[group[0]]) for n, b in self.baselines[group].items()}
                # A child that has its own got them before a crash.
                for heir in (*(h for h in others if h not in self.baselines), group):
                    self.set_baselines(heir, {n: part[heir[1]] for n, part in parts.items()})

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
        self._changed(_baseline_name(group), partial(_baseline_rows, baselines))

    def lower_baselines(self, group: Group, versions: Mapping[int, int]) -> None:
        """Make no baseline of a group claim more than these versions; 0 is none."""
        baselines = self.baselines.get(group, {})
        for had in (baseline.versions for baseline in baselines.values()):
            had.update({oid: now for oid, now in versions.items() if 0 < now < had.get(oid, 0)})
        self.set_baselines(group, baselines)

    def _changed(self, name: str, content: Callable[[], Any]) -> None:
        self._unsaved[name], self._counts[name] = content, self._followed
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
            while not await self._save_all():
                pass

    async def _save_all(self) -> bool:
        """Return False if a split has come in between, and brought children that go first."""
        followed = self._followed
        for name in sorted(self._unsaved, key=_group_number, reverse=True):
            content = self._unsaved[name]
            await trio.to_thread.run_sync(self._write, name, content(), self._counts[name])
            if self._unsaved[name] is content:
                del self._unsaved[name]
            if self._followed is not followed:
                return False
        return True

    def _write(self, name: str, content: Any, counts: Mapping[int, int]) -> None:
        self._directory.write_note(name, encode_note(content, counts))
        if not content:
            with suppress(OSError):  # If it stays or comes back, it is empty.
                self._directory.disk.unlink(name)


def _baseline_name(group: Group) -> str:
    return "baseline.{}.{}".format(*group)


def _group_number(name: str) -> int:
    """Return that of a baseline; for other notes, more than any."""
    return int(match[2]) if (match := _BASELINE.fullmatch(name)) else MAX_GROUPS


def _rows(table: dict[tuple[int, int], Any]) -> list[Any]:
    return [(*key, value) for key, value in table.items()]


def _baseline_rows(baselines: dict[int, Baseline]) -> list[Any]:
    return [(n, b.epoch, b.witnesses, list(b.versions.items())) for n, b in baselines.items()]

"""The copies of the metadata that this host has, and how they are shown."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import moment
from sheepfs.admin.repair import export_directory, metadata_backups
from sheepfs.core.errors import ProtocolError, SheepError
from sheepfs.core.metadata_export import Export, named_maps
from sheepfs.core.records import NodeRecord
from sheepfs.core.timeline import Past, describe
from sheepfs.identity.cluster_key import sealed_by
from sheepfs.recovery import sources
from sheepfs.recovery.sources import Copy
from sheepfs.runtime.feedback import note
from sheephost.drives import host_disks
from sheephost.drives.drive_content import opened
from sheephost.machine.machine import Machine
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock
from storaged.store.saved_map import past_on

ON_DRIVE = "metadata"
"""The directory of the copies, within a data directory."""
PATIENCE_S = 120.0
TO_THE_SECOND = "%Y-%m-%d %H:%M:%S"


class HostSources:
    """The newest copies on this host and on some drives. Making one blocks.

    Attributes:
        copies: the newest of each timeline under each cluster key, ordered by position.
        drives: what those drives have been through.
        nodes: their ids.
    """

    def __init__(
        self, machine: Machine, cluster: str, drives: Sequence[Path] | None = None
    ) -> None:
        self._machine = machine
        self._cluster = cluster
        self._newest: dict[tuple[str, str], Copy] = {}
        self.drives: list[Past] = []
        self.nodes: set[int | None] = set()
        self._read(machine.exports_dir / cluster, str(machine.exports_dir))
        for drive in host_disks.all_places(machine) if drives is None else drives:
            try:
                self._read_drive(drive)
            except (SheepError, OSError) as error:
                note(f"the copies on {drive} cannot be read: {error}")
        self.copies = sorted(self._newest.values(), key=lambda copy: copy.export.position())

    def _read_drive(self, drive: Path) -> None:
        with opened(self._machine, drive) as directory:
            found = superblock.read(disk := ReadOnlyDisk(directory))
            if found and found.cluster == self._cluster:
                self.drives.append(past_on(disk, found))
                self.nodes.add(found.node)
                self._read(directory / ON_DRIVE, str(drive))

    def _read(self, directory: Path, place: str) -> None:
        for export in _intact_in(directory):
            if export.cluster == self._cluster:
                copy = Copy(export, place)
                kind = copy.map.timeline, key_of(export)
                rival = self._newest.get(kind, copy)
                if export.position() >= rival.export.position():
                    self._newest[kind] = copy

    def newest(self) -> list[Copy]:
        """See `sources.newest`."""
        return sources.newest(self.copies, self.drives)

    def newer_than(self, chosen: Copy) -> list[Copy]:
        """Return the best copies that have names or maps which `chosen` lacks."""
        return [copy for copy in self.newest() if not chosen.has_all_of(copy)]

    def describe(self, *others: Copy) -> list[str]:
        """Return a heading, and a line for each copy and for each of the `others`."""
        lines = [f"  {copy.place}: {_contents(copy)}" for copy in others]
        lines += [f"  copy {one.id} in {one.place}: {_contents(one)}" for one in self.copies[::-1]]
        return ["Metadata within reach of this host:", *(lines or ["  none"])]


def _contents(copy: Copy) -> str:
    date = moment(copy.export.created, TO_THE_SECOND) or "no date"
    timeline = f", {describe(copy.map.timeline)}" if copy.map.chain else ""
    return f"{date}{timeline} ({describe_counts(copy.export)})"


def describe_counts(export: Export) -> str:
    """Say how many disks and snapshots an export has outside the trash."""
    items = [each for each in named_maps(export) if not each.trashed]
    snapshots = sum(each.is_snapshot for each in items)
    return f"disks: {len(items) - snapshots}, snapshots: {snapshots}"


def key_of(export: Export) -> str:
    """Return the id of the cluster key that opens an export's secrets; empty if it has none."""
    return sealed_by(export.site.get(metadata_backups.SECRETS, "").encode())


def hosts_of(export: Export, nodes: Iterable[int]) -> list[str]:
    """Return the names of the hosts that had these nodes."""
    known, hosts = export.cluster_map().nodes, set()
    for node in nodes:
        place = export.keys.get(f"places/{node}")
        host = NodeRecord.decode(place).host if place else ""
        hosts.add(host or (known[node].zone if node in known else f"that of node {node}"))
    return sorted(hosts)


def describe_unheard(export: Export, nodes: Iterable[int]) -> list[str]:
    """Name the hosts of the nodes that were not heard; nothing if there are none."""
    hosts = ", ".join(hosts_of(export, nodes))
    return [f"Not heard, and may have newer metadata or data: {hosts}"] if hosts else []


def _intact_in(directory: Path) -> Iterator[Export]:
    paths: list[Path] = []
    with suppress(OSError):  # Most likely it has never got a copy.
        paths = export_directory.generations(directory)
    for path in paths:
        try:
            yield export_directory.read(path)
        except (ProtocolError, OSError) as error:
            note(f"the copy {path.name} is damaged, and skipped: {error}")


async def report_newer_copies(machine: Machine, session: Session) -> None:
    """Tell the cluster if this host has metadata that the last recovery missed.

    Call it before each export: it looks only where the newest copy is from another timeline.
    """
    current, cluster = await session.cluster_map(), session.config.cluster

    def former_copies() -> list[Copy]:
        directories = [place / ON_DRIVE for place in host_disks.all_places(machine)]
        for directory in (machine.exports_dir / cluster, *directories):
            with suppress(OSError):
                last = export_directory.last_full(directory)
                if last and last[1].cluster_map().timeline != current.timeline:
                    return HostSources(machine, cluster).copies
        return []

    if current.chain:
        with trio.move_on_after(PATIENCE_S):  # A drive may hang.
            copies, host = await in_thread(former_copies), machine.name()
            await sources.report_newer(session.store, session.keys, current, host, copies)

"""This host's regular export of the metadata, with its copies on the drives and in the targets.

Always holds:
- Each place is written by itself and within a time limit, so one that fails stops no other.
- Only a directory with this cluster's superblock gets a copy. Any other is the mount point of a
  drive that is away, and a daemon would refuse to make a node there.
- An export counts for health only if a drive and a target took it, where there are any.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from sheepfs.admin.backup.targets import metadata_copies, targets
from sheepfs.admin.backup.targets.store import Store, in_thread
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Where
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.repair import export_directory, export_tip, metadata_backups
from sheepfs.admin.repair.export_tip import Tip
from sheepfs.admin.repair.metadata_backups import MetadataBackup, NotCopiedError, NotStoredError
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.export_record import FOLLOWER
from sheepfs.core.metadata_export import Export
from sheepfs.core.quoting import cause
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.runtime import durable
from sheepfs.runtime.feedback import note
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.service import own_unit
from sheepfs.runtime.tasks import gather
from sheephost.drives import host_disks
from sheephost.machine.machine import Machine
from sheephost.restore import restore_proof
from sheephost.restore.host_sources import ON_DRIVE as ON_DRIVE
from sheephost.restore.host_sources import report_newer_copies
from sheephost.restore.restore_proof import Needs
from sheephost.system import host_etcd, host_plan
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock

log = logging.getLogger(__name__)

PATIENCE_S = 120.0
FOLLOWS_WITHIN_S = 15.0
_NO_KEY = "the cluster has no key to encrypt it with: see `sheepctl cluster key`"

_Writers = dict[str, Callable[[], Awaitable[None]]]


@dataclass(frozen=True, slots=True)
class Copies:
    """The places that got a copy, and why the others did not."""

    copies: list[str]
    failed: dict[str, str]


class _Proofs:
    """Reads one export's copies back, and tells health from which the cluster key restores."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._needs: Needs | None = None
        self._recorded_targets: dict[str, str] = {}
        self._nodes: dict[int, bool] = {}
        self._targets: list[str] = []

    async def begin(self) -> None:
        """Read what the copies must offer."""
        with suppress(SheepError):  # A copy without a proof is still worth making.
            self._needs = await restore_proof.current_needs(self._client.session)
            self._recorded_targets = (await ENCRYPTION.get(self._client.session)).target_copies

    async def try_drive(self, place: Path) -> None:
        """Try the key on a drive's newest copy. Raises OSError, SheepError."""

        def prove(needs: Needs) -> bool:
            with on_drive(place, self._client.session.config.cluster) as directory:
                return needs.are_met_in(directory)

        if self._needs and (node := await in_thread(restore_proof.node_at, place)) is not None:
            self._nodes[node] = await in_thread(prove, self._needs)

    async def try_target(self, name: str, store: Store) -> None:
        """Try the key on a target's newest copy, until that has worked once. Raises SheepError."""
        needs = self._needs
        if needs and self._recorded_targets.get(name) != needs.key.id:
            fetched = await in_thread(metadata_copies.newest, store, needs.key)
            if needs.are_met_by(fetched):
                self._targets.append(name)

    async def record(self) -> None:
        """Store the results. If that fails, health goes on waiting for them."""
        if self._needs is None:
            return
        with suppress(SheepError):
            names = [target.name for target in await targets.list_all(self._client)]
            session, key = self._client.session, self._needs.key
            await restore_proof.record(session, key, self._nodes, self._targets, names)


async def back_up_everywhere(
    machine: Machine, client: Client, etcd: str, *, to_targets: bool = True
) -> tuple[MetadataBackup, Copies]:
    """Export to this host's directory, its drives and the targets. Raises as `back_up` does."""
    site = site_settings(machine, etcd)
    await report_newer_copies(machine, client.session)
    async with metadata_backups.noting_outcome(client.session):
        try:
            made = await metadata_backups.store_export(client, machine.exports_dir, site)
        except NotStoredError:
            export = await metadata_backups.full_export(client, site)
            await _spread(machine, client, export, to_targets)
            raise
        export = Export.decode(await trio.Path(made.file).read_bytes())
        copied = await _spread(machine, client, export, to_targets, must_pin=bool(made.pinned))
        await _record(machine, client, made, copied)
    if own_unit() == "sheepfs-export.service":
        await _check_follower(machine, client)
    return made, copied


@contextmanager
def following(machine: Machine) -> Iterator[None]:
    """Show the hourly export that changes are being copied."""
    with suppress(OSError):  # Only the service has the directory.
        machine.following.touch()
    try:
        yield
    finally:
        with suppress(OSError):
            machine.following.unlink()


async def _check_follower(machine: Machine, client: Client) -> None:
    """Tell health if the follower does not run, which it cannot do itself. It may be starting."""
    deadline = trio.current_time() + FOLLOWS_WITHIN_S
    while not await trio.Path(machine.following).exists():
        if trio.current_time() > deadline:
            why = "sheepfs-follow.service does not work"
            await metadata_backups.note_state(client.session, FOLLOWER, why)
            return
        await trio.sleep(metadata_backups.RETRY_S)


async def _record(machine: Machine, client: Client, made: MetadataBackup, copied: Copies) -> None:
    """Tell the cluster of an export, if it has enough copies. Raises SheepError."""
    await metadata_backups.expect_exports(client)
    drives = set(map(str, drives_in_use(machine)))
    if drives and drives <= copied.failed.keys():
        raise NotCopiedError(f"none of this host's drives took a copy of {made.file}")
    target_errors = {why for place, why in copied.failed.items() if place not in drives} - {_NO_KEY}
    if not target_errors or set(copied.copies) - drives:
        await metadata_backups.record_export(client)
        return
    problem = f"no backup target took a copy of {made.file}, so health does not count this export"
    # Until then it is no failure: a target may be mounted only on other hosts.
    if await metadata_backups.is_overdue(client):
        raise NotCopiedError(problem)
    note(problem)


async def copy_to_drives(machine: Machine, where: Where, *, to_targets: bool = False) -> None:
    """Give the drives a copy without waiting for the timer. A failure is only a note."""
    try:
        async with machine.open_client(where) as client:
            await back_up_everywhere(machine, client, where.etcd, to_targets=to_targets)
    except SheepError as error:
        note(f"the drives have no new copy of the metadata until the next hourly export: {error}")


def drives_in_use(machine: Machine) -> list[Path]:
    """Return the data directories in use. A witness may have an empty one, which is no drive."""
    places, is_enabled = host_disks.all_places(machine), partial(host_disks.is_enabled, machine)
    return [place for place in places if is_enabled(place) or host_plan.has_node(place)]


def site_settings(machine: Machine, etcd: str) -> dict[str, str]:
    """Return the settings that a reinstalled host needs again."""
    network = read_file(machine.settings_file).values.get("SHEEPFS_NETWORK", "")
    site = {"etcd": etcd, "network": network}
    if member := host_etcd.member_here(machine, machine.identity_dir):
        site["peer_port"] = str(member.ports.peers)
    return site


async def _spread(
    machine: Machine, client: Client, export: Export, to_targets: bool, must_pin: bool = False
) -> Copies:
    proofs = _Proofs(client)
    await proofs.begin()
    writers: _Writers = {
        str(place): partial(_to_drive, machine, place, export, must_pin, proofs)
        for place in drives_in_use(machine)
    }
    failed = {}
    if to_targets:
        try:
            writers |= await _target_writers(client, export, proofs)
        except SheepError as error:
            failed["the backup targets"] = str(error)

    async def write(place: str) -> None:
        try:
            with trio.fail_after(PATIENCE_S):
                await writers[place]()
        except trio.TooSlowError:
            failed[place] = f"no answer within {PATIENCE_S:g} s"
        except OSError as error:
            failed[place] = error.strerror or str(error)
        except SheepError as error:
            failed[place] = str(error)
        except Exception as error:  # It would cancel the writes to all other places.
            log.debug("the copy to %s has failed", place, exc_info=True)
            failed[place] = cause(error)

    await gather(write, list(writers))
    await proofs.record()
    for place, why in sorted(failed.items()):
        note(f"no copy of the metadata went to {place}: {why}")
    return Copies([place for place in writers if place not in failed], failed)


async def _target_writers(client: Client, export: Export, proofs: _Proofs) -> _Writers:
    key = await client.catalog.secrets.key()
    return {
        f"target {target.name}": partial(_to_target, client, target.name, export, key, proofs)
        for target in await targets.list_all(client)
    }


async def _to_target(
    client: Client, name: str, export: Export, key: ClusterKey | None, proofs: _Proofs
) -> None:
    if key is None:
        raise TerminalError(_NO_KEY)
    async with targets.opened(client, name) as repository:
        await in_thread(metadata_copies.add, repository.store, export, key)
        await proofs.try_target(name, repository.store)


async def _to_drive(
    machine: Machine, place: Path, export: Export, must_pin: bool, proofs: _Proofs
) -> None:
    while True:
        try:
            await in_thread(_write_to_drive, machine, place, export, must_pin)
            break
        except BlockingIOError:
            await trio.sleep(metadata_backups.RETRY_S)
    await proofs.try_drive(place)


def _write_to_drive(machine: Machine, place: Path, export: Export, must_pin: bool) -> None:
    with on_drive(place, export.cluster) as directory, export_directory.locked(directory):
        tip = export_tip.find(directory)
        if tip and _is_overtaken(machine, export, tip):
            return
        metadata_backups.add_generation(directory, export, must_pin)


def _is_overtaken(machine: Machine, export: Export, tip: Tip) -> bool:
    """Return whether another run has stored a later export on this host, and on this drive."""
    if tip.revision < export.revision or tip.fencing != export.keys.get("fencing", b""):
        return False
    with suppress(OSError):
        newest = export_tip.find(machine.exports_dir / export.cluster)
        return newest is not None and newest.created == tip.created > export.created
    return False


@contextmanager
def on_drive(place: Path, cluster: str) -> Iterator[Path]:
    """Yield the directory of a drive's copies. Blocks. Raises OSError, SheepError."""
    found = superblock.read(ReadOnlyDisk(place))
    if found is None or found.cluster != cluster:
        raise TerminalError("no drive of this cluster is mounted there")
    if not (place / ON_DRIVE).exists():
        durable.make_directories(place / ON_DRIVE, 0o700)
    # The daemon's user owns the data directory, and must not redirect root's writes with a link.
    fd = os.open(place / ON_DRIVE, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)

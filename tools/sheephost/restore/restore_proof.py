"""Proving that the current cluster key restores the cluster from a copy of the metadata.

Always holds:
- The proof reads the stored copy, and opens it with the function that `cluster restore` uses.
- etcd says that a key restores from a node's drive or from a target only after such a proof.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import ENCRYPTION, EXPORTS, SECURITY
from sheepfs.admin.repair import export_directory
from sheepfs.core.errors import UsageError
from sheepfs.core.metadata_export import Export
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.metadata.transactions import Draft
from sheephost.drives.drive_sealing import change_record
from sheephost.restore import restore_source
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock


@dataclass(frozen=True, slots=True)
class Needs:
    """What a copy must offer now.

    Attributes:
        key: it must open the copy's secrets.
        authority: the id of the newest one, if there was a rotation. A copy needs its private key
            before it signs, because an increment may bring that step at any moment.
    """

    key: ClusterKey
    authority: str = ""

    def are_met_by(self, export: Export) -> bool:
        """Return whether a restore with the key would accept a copy."""
        try:
            source = restore_source.opened_with(export, self.key)
        except UsageError:
            return False
        return not self.authority or self.authority in source.authority_ids

    def are_met_in(self, directory: Path) -> bool:
        """Like `are_met_by`, for the newest intact copy in a directory. Blocks. Raises OSError."""
        found = export_directory.last_good(directory)
        return found is not None and self.are_met_by(found[1])


async def current_needs(session: Session) -> Needs | None:
    """Return None if no restore takes a key: the cluster has none, or keeps no authority.

    Raises SheepError.
    """
    secrets = session.catalog.secrets
    if not secrets.may_hold_key or await session.store.get(session.keys.authority) is None:
        return None
    authorities = list((await SECURITY.get(session)).authorities)
    if (key := await secrets.key()) is None:
        return None
    return Needs(key, authorities[-1] if authorities else "")


def node_at(place: Path) -> int | None:
    """Return the node of a data directory. Blocks. Raises OSError, SheepError."""
    found = superblock.read(ReadOnlyDisk(place))
    return found.node if found else None


async def record(
    session: Session,
    key: ClusterKey,
    nodes: Mapping[int, bool],
    proven_targets: Collection[str] = (),
    all_targets: Collection[str] | None = None,
) -> None:
    """Tell health what the proofs with a key have shown. Only news is written.

    Args:
        nodes: whether the key restores from each one's drive.
        all_targets: if given, targets that are not among these are forgotten.
    """
    path = session.keys.setting(ENCRYPTION.name)

    async def decide(draft: Draft) -> None:
        old = await draft.get(path, EncryptionRecord) or EncryptionRecord()
        if await session.catalog.secrets.key_id() != key.id:
            return  # The key was replaced meanwhile, and the next one may be proven already.
        drives = old.drive_copies | {str(n): key.id if works else "" for n, works in nodes.items()}
        targets = old.target_copies | dict.fromkeys(proven_targets, key.id)
        if all_targets is not None:
            targets = {name: key_id for name, key_id in targets.items() if name in all_targets}
        new = replace(old, key=key.id, drive_copies=drives, target_copies=targets)
        if new != old:
            draft.put(path, new)

    await session.catalog.records.commit(decide)


async def expect_proofs(session: Session) -> None:
    """Before the key is replaced, have health wait also for the copies that never had a proof.

    Those are on drives and targets that only an older release writes to, or that have been out of
    reach since the upgrade.
    """
    if not (await EXPORTS.get(session)).since:
        return
    # A node that was started by hand gets no copies.
    nodes = [str(place.id) for place in await session.catalog.places.all() if place.unit]
    prefix = session.keys.backup_targets
    stored, _ = await session.store.list(prefix)
    names = [each.key.removeprefix(prefix) for each in stored]

    def with_all(old: EncryptionRecord) -> EncryptionRecord:
        drives = dict.fromkeys(nodes, "") | old.drive_copies
        targets = dict.fromkeys(names, "") | old.target_copies
        return replace(old, drive_copies=drives, target_copies=targets)

    await change_record(session, with_all)

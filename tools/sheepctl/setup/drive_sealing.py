"""Keeping the cluster key able to open each encrypted drive, through all its replacements.

Always holds:
- The cluster keeps each key with which it has sealed a drive's key, as one of its secrets. So it
  still opens a drive that was away during a rotation.
- Only a drive on which a node of this cluster has run is changed.
- etcd says that a key opens a drive only after that was tried.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from sheepctl.output import say
from sheepctl.setup import crypttab, drive_keys, encrypted_drives, host_plan, luks
from sheepctl.setup.drive_keys import Keyring
from sheepctl.setup.known_cluster import removed_nodes
from sheepfs.api.session import Session, Where, open_session
from sheepfs.api.settings import ENCRYPTION
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.core.security_records import UNMANAGED, EncryptionRecord
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.metadata.older_programs import name_some
from sheepfs.metadata.secret_records import NoKeyError
from sheepfs.metadata.transactions import Draft

CONFIRM_THE_KEY = (
    "Without that key, the encrypted drives are lost with the hosts' systems. Confirm your copy:"
    " sheepctl cluster key --saved FILE"
)
_NO_KEY = (
    "this cluster has no key, which encrypted drives need. It gets one with certificates"
    " (docs/operation/security.md); if it has them, run `sheepctl cluster upgrade`"
)


@dataclass(frozen=True, slots=True)
class Encryption:
    """What a command that takes a drive must know of its cluster.

    Attributes:
        is_required: new drives are encrypted.
        keyring: None if it is not needed, if the cluster is yet to be made, or with a `problem`.
        problem: why the cluster's keys cannot be had.
    """

    is_required: bool = False
    keyring: Keyring | None = None
    problem: str = ""


class _UnreadableError(TerminalError):
    """A drive's mapping is open, but the drive itself is gone or does not answer."""


async def read_encryption(session: Session, drive: Path | None) -> Encryption:
    """Read the setting, and let this process open the cluster's drives. Changes no setting."""
    setting = await ENCRYPTION.get(session)
    if not (setting.is_used or (drive and host_plan.header_of(drive))):
        return Encryption()
    try:
        keyring = await _keyring(session, setting)
    except (NoKeyError, UsageError) as error:  # A drive that has its key file here still opens.
        return Encryption(setting.required, problem=str(error))
    drive_keys.offer([keyring.current, *keyring.known.values()])
    return Encryption(setting.required, keyring)


async def _keyring(session: Session, setting: EncryptionRecord) -> Keyring:
    secrets = session.catalog.secrets
    if not secrets.may_hold_key or (current := await secrets.key()) is None:
        raise UsageError(_NO_KEY)
    known = await secrets.read_all(session.keys.former_keys, lambda k: ClusterKey.parse(k.decode()))
    return Keyring(session.config.cluster, current, known, setting.saved_key)


async def refuse_older_hosts(session: Session) -> None:
    """Raise TerminalError if a storage host would ignore the setting, and format plain drives."""
    places = {place.id: place for place in await session.catalog.places.all()}
    # By each node's last start, so a host that is switched off counts too.
    known = (places.get(n, NodeRecord(n, "")) for n in sorted((await session.cluster_map()).nodes))
    if older := [f"node {p.id}{p.host and f' on {p.host}'}" for p in known if not p.encryption]:
        raise TerminalError(
            f"encryption stays off, because an older version runs {name_some(older)}, and would not"
            " encrypt new drives. Upgrade there and run `sheepctl host restart`, or remove a node"
            " that is gone for good"
        )


async def note_key(
    session: Session, *, requires: bool = False, saved: ClusterKey | None = None
) -> EncryptionRecord:
    """Keep the current cluster key for the time after its replacement, and name it for health.

    Args:
        requires: also turn encryption on.
        saved: the administrator's copy of the key.

    Raises:
        UsageError: the cluster has no key, or `saved` is another one.
    """
    secrets, path = session.catalog.secrets, session.keys.setting(ENCRYPTION.name)

    async def decide(draft: Draft) -> EncryptionRecord:
        old = await draft.get(path, EncryptionRecord) or EncryptionRecord()
        if not secrets.may_hold_key or (key := await secrets.key()) is None:
            raise UsageError(_NO_KEY)
        if saved not in (None, key):
            raise UsageError(
                f"that is not the cluster's key {key.id}, but an earlier one or another cluster's."
                " Save the current one: sheepctl cluster key --out FILE"
            )
        if await secrets.read(session.keys.former_keys + key.id, draft) is None:
            await secrets.put(draft, session.keys.former_keys + key.id, key.text.encode())
        saved_key = key.id if saved else old.saved_key
        new = replace(old, required=old.required or requires, key=key.id, saved_key=saved_key)
        if new != old:
            draft.put(path, new)
        return new

    return await session.catalog.records.commit(decide)


async def seal_drives(session: Session) -> dict[int, str]:
    """Seal the keys of this host's drives with the current cluster key. Raises SheepError.

    Returns the nodes whose drives have failed at that, each with the reason.
    """
    if not session.catalog.secrets.may_hold_key:
        return {}
    setting, here = await ENCRYPTION.get(session), luks.open_devices()
    if not (setting.is_used or (here and drive_keys.KEYS.exists())):
        return {}
    keyring = await _keyring(session, await note_key(session))
    places, removed = await session.catalog.places.all(), await removed_nodes(session)
    current = [place for place in places if place.id not in removed]
    sealed, failures = {}, {}
    for place in (place for place in current if place.encryption in here):
        is_unmanaged = setting.drives.get(place.encryption) == UNMANAGED
        if is_unmanaged and not here[place.encryption].exists():
            continue  # The daily upkeep's sandbox hides the drives until one of them is sealed.
        try:
            if key_id := _seal(here[place.encryption], place, keyring, setting.required):
                sealed[place.encryption] = key_id
        except SheepError as error:
            # A dead drive's mapping stays open until its node is removed. Health reports that node.
            if isinstance(error, _UnreadableError) and not await _runs(session, place.id):
                continue
            sealed[place.encryption], failures[place.id] = "", str(error)
    gone = {place.encryption for place in places} - {place.encryption for place in current}
    await _record(session, sealed, gone)
    return failures


async def _runs(session: Session, node: int) -> bool:
    # Not by the map: if the only node has died, no leader marks it as down.
    return await session.store.get(session.keys.alive_node(node)) is not None


def _header_of(device: Path, place: NodeRecord) -> luks.Header:
    if not device.exists():
        raise _UnreadableError(f"{device} is out of reach: run `sheepctl host upkeep` as root")
    try:
        header = luks.read_header(device)
    except TerminalError as error:
        raise _UnreadableError(str(error)) from error
    if header.uuid.replace("-", "") != place.encryption:
        raise _UnreadableError(f"{device} is another drive now")
    return header


def _seal(device: Path, place: NodeRecord, keyring: Keyring, adopts: bool) -> str:
    """Return what `EncryptionRecord.drives` is to say of a drive; empty for nothing."""
    if place.mount_point != place.directory:  # Such as the system's own drive.
        return UNMANAGED if adopts else ""
    header = _header_of(device, place)
    if not encrypted_drives.is_ours(header):
        line = crypttab.line_of(header.uuid)
        if not (adopts and line and line.key_file):
            return UNMANAGED if adopts else ""
    drive_keys.seal(device, keyring)
    encrypted_drives.give_upkeep_access()
    return keyring.current.id


async def _record(session: Session, sealed: Mapping[str, str], gone: Collection[str]) -> None:
    path = session.keys.setting(ENCRYPTION.name)

    async def decide(draft: Draft) -> None:
        old = await draft.get(path, EncryptionRecord) or EncryptionRecord()
        drives = {uuid: key for uuid, key in {**old.drives, **sealed}.items() if uuid not in gone}
        if drives != old.drives:
            draft.put(path, replace(old, drives=drives))

    await session.catalog.records.commit(decide)


def describe_failures(failures: Mapping[int, str]) -> list[str]:
    """Return a line for each result of `seal_drives`."""
    return [f"the key of node {n}'s drive is not sealed: {why}" for n, why in failures.items()]


async def try_to_seal(session: Session) -> None:
    """Like `seal_drives`, for a command whose own work is done. Health reports what is left."""
    try:
        lines = describe_failures(await seal_drives(session))
    except SheepError as error:
        lines = [f"the drives' keys are not sealed until `sheepctl host upkeep` runs: {error}"]
    for line in lines:
        say(line)


async def seal_after_setup(where: Where) -> None:
    """Like `try_to_seal`. It does not connect unless this host has an encrypted drive."""
    if luks.open_devices():
        async with open_session(where) as session:
            await try_to_seal(session)

"""Keeping each encrypted drive able to be opened: by the current cluster key, and at boot.

Always holds:
- The cluster keeps each key with which it has sealed a drive's key, as one of its secrets. So it
  still opens a drive that was away during a rotation.
- Only a drive on which a node of this cluster has run is changed.
- etcd says that a key opens a drive only after that was tried.
- A drive that fails or hangs stops the work on no other.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.core.security_records import UNMANAGED, EncryptionRecord
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.metadata.older_programs import name_some
from sheepfs.metadata.secret_records import NoKeyError
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note
from sheephost.devices import crypttab, drive_keys, encrypted_drives, luks
from sheephost.devices.drive_keys import Keyring
from sheephost.drives import boot_unlock
from sheephost.drives.boot_unlock import StaysLockedError
from sheephost.machine.machine import Machine
from sheephost.plan.chores import outcome_of
from sheephost.system import host_plan
from sheephost.system.known_cluster import removed_nodes

DRIVE_PATIENCE_S = luks.PATIENCE_S + 60
CONFIRM_THE_KEY = (
    "Without that key, the encrypted drives are lost with the hosts' systems. Confirm your copy:"
    " sheepctl cluster key --saved FILE"
)
KEEP_THE_EARLIER_KEY = (
    "Keep the earlier key until the new one is saved, and `sheepctl cluster status` has no warning."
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


@dataclass(frozen=True, slots=True)
class BootCheck:
    """What `check_boot` has found.

    Attributes:
        locked: by node, why its drive will stay locked.
        problems: a line for each of those, and for each drive whose check has failed.
        notes: a line for each drive that was mended, or that cannot be checked from here.
    """

    locked: dict[int, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def add(self, node: int, outcome: str | SheepError) -> None:
        """Add what `boot_unlock.keep_unlockable` has returned or raised for a node's drive."""
        drive = f"node {node}'s drive"
        if isinstance(outcome, StaysLockedError):
            self.locked[node] = str(outcome)
            self.problems.append(
                f"{drive} will stay locked: {outcome}. To mend it, {outcome.remedy}"
            )
        elif isinstance(outcome, boot_unlock.UnknownError):
            self.notes.append(f"the upkeep cannot tell whether the boot unlocks {drive}: {outcome}")
        elif isinstance(outcome, SheepError):
            self.problems.append(f"{drive} was not checked: {outcome}")
        elif outcome:
            self.notes.append(f"{drive} would have stayed locked at boot, and is mended: {outcome}")


class _UnreadableError(TerminalError):
    """A drive's mapping is open, but the drive itself is gone or does not answer."""


async def read_encryption(machine: Machine, session: Session, drive: Path | None) -> Encryption:
    """Read the setting, and let this process open the cluster's drives. Changes no setting."""
    setting = await ENCRYPTION.get(session)
    if not (setting.is_used or (drive and host_plan.header_of(machine, drive))):
        return Encryption()
    try:
        keyring = await _keyring(session, setting)
    except (NoKeyError, UsageError) as error:  # A drive that has its key file here still opens.
        return Encryption(setting.required, problem=str(error))
    drive_keys.offer(machine, [keyring.current, *keyring.known.values()])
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


async def seal_drives(machine: Machine, session: Session) -> dict[int, str]:
    """Seal the keys of this host's drives with the current cluster key. Raises SheepError.

    Returns the nodes whose drives have failed at that, each with the reason.
    """
    if not session.catalog.secrets.may_hold_key:
        return {}
    setting, here = await ENCRYPTION.get(session), luks.open_devices(machine)
    if not (setting.is_used or (here and machine.drive_keys.exists())):
        return {}
    keyring = await _keyring(session, await note_key(session))
    places, removed = await session.catalog.places.all(), await removed_nodes(session)
    current = [place for place in places if place.id not in removed]
    sealed, failures = {}, {}
    for place in (place for place in current if place.encryption in here):
        is_unmanaged = setting.drives.get(place.encryption) == UNMANAGED
        if is_unmanaged and not here[place.encryption].exists():
            continue  # The daily upkeep's sandbox hides the drives until one of them is sealed.
        outcome = await _on_drive(_seal, machine, here[place.encryption], place, keyring, setting)
        if isinstance(outcome, SheepError):
            if not await _is_dead(session, place, outcome):
                sealed[place.encryption], failures[place.id] = "", str(outcome)
        elif outcome:
            sealed[place.encryption] = outcome
    gone = {place.encryption for place in places} - {place.encryption for place in current}

    def with_sealed(old: EncryptionRecord) -> EncryptionRecord:
        drives = {uuid: key for uuid, key in {**old.drives, **sealed}.items() if uuid not in gone}
        return replace(old, drives=drives)

    await change_record(session, with_sealed)
    return failures


async def check_boot(machine: Machine, session: Session) -> BootCheck:
    """Prove that the next boot unlocks this host's drives, mend them, and tell health the rest.

    Raises SheepError.
    """
    check, here = BootCheck(), luks.open_devices(machine)
    if not (here and session.catalog.secrets.may_hold_key):
        return check
    setting = await ENCRYPTION.get(session)
    if not setting.is_used:
        return check
    # With the cluster key, a lost key file is made anew.
    await read_encryption(machine, session, None)
    removed = await removed_nodes(session)
    verdicts: dict[str, StaysLockedError | None] = {}
    for place in await session.catalog.places.all():
        if place.id in removed:
            verdicts.setdefault(place.encryption, None)
        elif place.encryption in here and setting.drives.get(place.encryption) != UNMANAGED:
            outcome = await _on_drive(_keep_unlockable, machine, here[place.encryption], place)
            if isinstance(outcome, SheepError) and await _is_dead(session, place, outcome):
                continue
            if isinstance(outcome, _UnreadableError) and here[place.encryption].exists():
                outcome = StaysLockedError(str(outcome), boot_unlock.move_data_away(place.id))
            check.add(place.id, outcome)
            if isinstance(outcome, StaysLockedError):
                verdicts[place.encryption] = outcome
            elif isinstance(outcome, str):
                verdicts[place.encryption] = None
    await change_record(session, partial(_with_verdicts, verdicts))
    return check


async def _on_drive(work: Callable[..., str], *arguments: object) -> str | SheepError:
    """Work on one drive, which may hang or fail in any way. Return the result or the error."""
    return await outcome_of(partial(in_thread, work, *arguments), DRIVE_PATIENCE_S)


async def _is_dead(session: Session, place: NodeRecord, error: SheepError) -> bool:
    """A dead drive's mapping stays open until its node is removed. Health reports that node."""
    # Not by the map: if the only node has died, no leader marks it as down.
    alive = session.keys.alive_node(place.id)
    return isinstance(error, _UnreadableError) and await session.store.get(alive) is None


def _header_of(machine: Machine, device: Path, place: NodeRecord) -> luks.Header:
    if not device.exists():
        raise _UnreadableError(f"{device} is out of reach: run `sheepctl host upkeep` as root")
    try:
        header = luks.read_header(machine, device)
    except TerminalError as error:
        raise _UnreadableError(str(error)) from error
    if header.uuid.replace("-", "") != place.encryption:
        raise _UnreadableError(f"{device} is another drive now")
    return header


def _seal(
    machine: Machine, device: Path, place: NodeRecord, keyring: Keyring, setting: EncryptionRecord
) -> str:
    """Return what `EncryptionRecord.drives` is to say of a drive; empty for nothing."""
    adopts = setting.required
    if place.mount_point != place.directory:  # Such as the system's own drive.
        return UNMANAGED if adopts else ""
    header = _header_of(machine, device, place)
    if not encrypted_drives.is_ours(header):
        line = crypttab.line_of(machine, header.uuid)
        if not (adopts and line and line.key_file):
            return UNMANAGED if adopts else ""
    restoring_key = setting.drive_copies.get(str(place.id), keyring.current.id)
    drive_keys.seal(machine, device, keyring, keeps_retired=restoring_key != keyring.current.id)
    encrypted_drives.give_upkeep_access(machine)
    return keyring.current.id


def _keep_unlockable(machine: Machine, device: Path, place: NodeRecord) -> str:
    if place.mount_point != place.directory:
        return ""
    header = _header_of(machine, device, place)
    if not encrypted_drives.is_ours(header):
        return ""
    return boot_unlock.keep_unlockable(machine, device, header, place.id)


async def change_record(
    session: Session, change: Callable[[EncryptionRecord], EncryptionRecord]
) -> None:
    """Apply a change to the cluster's record of encryption. Only news is written."""
    path = session.keys.setting(ENCRYPTION.name)

    async def decide(draft: Draft) -> None:
        old = await draft.get(path, EncryptionRecord) or EncryptionRecord()
        if (new := change(old)) != old:
            draft.put(path, new)

    await session.catalog.records.commit(decide)


def _with_verdicts(
    verdicts: Mapping[str, StaysLockedError | None], old: EncryptionRecord
) -> EncryptionRecord:
    locked = {uuid: why for uuid, why in old.locked.items() if uuid not in verdicts}
    remedies = {uuid: what for uuid, what in old.remedies.items() if uuid not in verdicts}
    for uuid, error in verdicts.items():
        if error:
            locked[uuid], remedies[uuid] = str(error), error.remedy
    return replace(old, locked=locked, remedies=remedies)


def describe_failures(failures: Mapping[int, str]) -> list[str]:
    """Return a line for each result of `seal_drives`."""
    return [f"the key of node {n}'s drive is not sealed: {why}" for n, why in failures.items()]


async def try_to_seal(machine: Machine, session: Session) -> None:
    """`seal_drives` and `check_boot`, after a command's own work. Health reports what is left."""
    try:
        lines = describe_failures(await seal_drives(machine, session))
        boot = await check_boot(machine, session)
        lines += [*boot.notes, *boot.problems]
    except SheepError as error:
        lines = [f"the drives' keys are not sealed until `sheepctl host upkeep` runs: {error}"]
    for line in lines:
        note(line)


async def seal_after_setup(machine: Machine, where: Where) -> None:
    """Like `try_to_seal`. It does not connect unless this host has an encrypted drive."""
    if luks.open_devices(machine):
        async with machine.open_session(where) as session:
            await try_to_seal(machine, session)

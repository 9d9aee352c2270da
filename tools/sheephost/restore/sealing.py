"""When a cluster gets its key or a new one, and what must follow that."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

from sheepfs.admin.backup.schedules.records import HostRecord, ScheduleKeys
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.base.text import printable
from sheepfs.admin.health.alerts.status import ServiceRecord, service_key
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.cluster_key import ClusterKey, sealed_by
from sheepfs.identity.credentials import describe
from sheepfs.identity.key_holder import ROLES, KeyHolder
from sheepfs.metadata.older_programs import name_some
from sheepfs.metadata.secret_records import SealRecord, Secrets
from sheepfs.metadata.transactions import Draft, patiently
from sheepfs.runtime.feedback import note
from sheephost.drives.drive_sealing import note_key
from sheephost.machine.machine import Machine
from sheephost.restore.restore_proof import expect_proofs, record
from sheephost.system.token import Token

SAVE_THE_KEY = "Save the cluster key away from the cluster: sheepctl cluster key --out FILE"
_SEALING_LEVEL = 4
"""The protocol level of release 0.5, the first that opens sealed secrets."""


async def keep_sealed(session: Session) -> list[str]:
    """Do what is left of sealing a cluster that manages certificates; return lines to show.

    This also fetches and pins the key, if this identity lacks it.
    """
    secrets = session.catalog.secrets
    if not secrets.may_hold_key:
        return []
    security = await session.setting("security", SecurityRecord())
    if not (security.etcd_users or await session.store.get(session.keys.authority)):
        return []
    lines = await seal(session)
    await secrets.keep_copy()
    if await secrets.key() and (plain := await secrets.plain_names()):
        lines.append(
            f"These secrets are not sealed, so they are ignored: {printable(name_some(plain))}. If"
            " an older sheepctl has added them, count them as leaked, and replace them."
        )
    return [*lines, *await drop_history(session)]


async def seal(session: Session) -> list[str]:
    """Give a cluster its first key, unless a program needs plain secrets; return lines to show."""
    secrets = session.catalog.secrets
    if not secrets.may_hold_key:
        return []
    await secrets.recall_key()
    if await secrets.key():
        return []
    key, transfer = ClusterKey.generate(), await secrets.transfer()
    waiting = await _older_programs(session)
    copies = [] if waiting else await transfer.hand_out(key)
    waiting += [f"node {node}" for node in sorted(transfer.failures)]
    if waiting:
        return [
            "The secrets in etcd are not sealed yet, because these are older, down or without a"
            f" certificate: {name_some(waiting)}. Once all run this version, run:",
            "  sheepctl cluster upgrade",
        ]
    await secrets.change_key(None, key, copies)
    return ["The secrets in etcd are sealed now.", SAVE_THE_KEY]


async def take_key(machine: Machine, token: Token, identity: Path) -> None:
    """Give a host that has joined the cluster key, in place of any that it had before."""
    holder = KeyHolder(identity)
    if holder.me.role not in ROLES:
        return
    with tempfile.TemporaryDirectory() as directory:
        # The host may have pinned a key from before a restore, and then refuses the current one.
        token.unpack(Path(directory))
        asking = identity if describe(Path(directory)).is_over else Path(directory)
        machine.use_identity(identity)
        async with machine.open_etcd(token.etcd, asking) as store:
            key = await patiently(Secrets(store, Keys(token.cluster)).key)
    if key is not None:
        holder.pin(token.cluster, key)


async def install_key(session: Session, key: ClusterKey) -> None:
    """Give this host a saved key, and seal what is plain. Raises UsageError: the wrong key."""
    found, _ = await session.store.list(session.keys.secrets)
    secrets = session.catalog.secrets
    if key != secrets.pinned and not any(sealed_by(kv.value) == key.id for kv in found):
        raise UsageError(
            f"no secret here is sealed with the key {key.id}: it is another cluster's, or a"
            " rotation of the authority has replaced it"
        )
    plain = set(await secrets.plain_names())
    await secrets.install(key)
    for name in sorted(plain - set(await secrets.plain_names())):
        note(printable(f"sealed {name}: delete it unless you have added it"))


async def replace_key(session: Session) -> bool:
    """Seal the secrets with a new key, which revoked hosts do not get. False: they are plain.

    Raises TerminalError: too few daemons take the key, so it could be lost with one host.
    """
    secrets = session.catalog.secrets
    if (old := await secrets.key()) is None:
        return False
    new, transfer = ClusterKey.generate(old.generation + 1), await secrets.transfer()
    copies = await transfer.hand_out(new)
    assert session.store.identity is not None
    holders = {describe(session.store.identity).id, *(copy.identity for copy in copies)}
    absent = [f"node {node}" for node in sorted(transfer.failures)]
    if not copies or (absent and len(holders) < 2):
        raise TerminalError(
            "too few storage hosts answer to keep a new cluster key safe: start or remove"
            f" {name_some(absent) or 'their nodes'}. If one answers, a witness or an admin"
            " can run this too"
        )
    opens_drives = (await ENCRYPTION.get(session)).is_used
    if opens_drives:
        await note_key(session)
    await expect_proofs(session)
    await secrets.change_key(old, new, copies)
    await record(session, new, {})  # This names the key for programs that cannot read secrets.
    if opens_drives:
        await note_key(session)
    return True


async def drop_history(session: Session) -> list[str]:
    """Rid etcd's database of the secrets from before the current key; return lines to show."""
    records, path = session.catalog.records, session.keys.seal
    found = await records.get(path, SealRecord)
    if found is None or not found.has_history:
        return []
    members = await session.store.members()
    # A member answers nothing while it rewrites its database, so the others must be a majority.
    if absent := [one.name for one in members if one.is_asked and not one.answers]:
        return [f"etcd on {name_some(absent)} is down: a later upkeep drops the secrets' history."]
    # An etcd without sheepfs's users may serve other programs, which need its history.
    is_dedicated = (await session.setting("security", SecurityRecord())).etcd_users
    if is_dedicated:
        await session.store.make_room()
    lines = []
    if not (is_dedicated and all(one.is_asked for one in members)):
        lines.append(
            "etcd may still have the secrets' history. To drop it, name all its members in --etcd,"
            " and run: sheepctl metadata compact"
        )

    async def decide(draft: Draft) -> None:
        if await draft.get(path, SealRecord) == found:
            draft.put(path, replace(found, has_history=False))

    await records.commit(decide)
    return lines


async def _older_programs(session: Session) -> list[str]:
    """Name the running clients that may need plain secrets."""
    found = await session.cluster_map()
    names = {
        f"a mount or service on {host or found.nodes[node].zone}"
        for node, status in (await session.reports(found)).items()
        for host, level in status.older_clients or ()
        if level < _SEALING_LEVEL
    }
    # These two services connect to daemons only now and then.
    read_all, keys = session.catalog.records.read_all, session.keys
    schedulers = await read_all(ScheduleKeys(keys).services, lambda kv: HostRecord.decode(kv.value))
    alerters = await read_all(service_key(keys), lambda kv: ServiceRecord.decode(kv.value))
    names |= {f"the scheduler on {one.host}" for one in schedulers if one.level < _SEALING_LEVEL}
    names |= {f"the alert service on {one.host}" for one in alerters if one.level < _SEALING_LEVEL}
    return sorted(names)

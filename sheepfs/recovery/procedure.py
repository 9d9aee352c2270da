"""The one procedure by which a cluster goes on from metadata that may be outdated.

`imported` decides the keys: a new timeline, numbers beyond all that may be in use, and the holds on
writers and on collection. The functions here differ only in where the metadata comes from:

    import_metadata    an export, into an empty etcd     metadata import, cluster restore
    accept             an etcd that was rolled back      metadata accept
    continue_member    the last member of etcd           metadata recover

Always holds:
- A cluster exists once its `config` does. That key is written last, as `importing` is deleted.
  Until then no daemon creates or serves a cluster of that name.
- Accepting what an etcd holds is one transaction: either all counters advance as after an import,
  or none does.
- All give every disk a later time first. It may have been written since the metadata was saved,
  and backup tools skip a file whose time they know.
- An interrupted import resumes only with the same file, and only over keys that it wrote itself.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, SheepError, UsageError
from sheepfs.core.file_times import next_time
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.core.map_log import HEAD, plan_write
from sheepfs.core.metadata_export import Export, imported
from sheepfs.core.records import ClusterConfig, ImportRecord, LockRecord, VdiRecord
from sheepfs.core.timeline import MEMBER, OLDER_ETCD
from sheepfs.metadata.store import LeaseGoneError, Store
from sheepfs.metadata.stored_map import as_changes, commit_staged
from sheepfs.metadata.transfer import as_of_last_write, read_cluster
from sheepfs.recovery.witnesses import Witnesses

log = logging.getLogger(__name__)

MAX_BATCH = 100
"""Keys per transaction; etcd allows 128 operations ..."""
MAX_BATCH_BYTES = 512 << 10
"""... and 1.5 MiB."""
_EVERYTHING = "/sheepfs/"


@dataclass(frozen=True, slots=True)
class ImportResult:
    """Outcome of an import."""

    keys: int
    resumed: bool
    """An earlier attempt had put some of them."""


async def import_metadata(
    store: Store, keys: Keys, export: Export, started: float, on_progress: Callable[[int], None]
) -> ImportResult:
    """Import a cluster into an etcd that has none of this name.

    Args:
        started: seconds since 1970; the disks get this time.
        on_progress: called with the bytes of keys put since the last call.

    Cancellation: written keys stay, marked by `importing`; the same call resumes.

    Raises:
        UsageError: there is a cluster already, or it is still served; nothing was changed.
        UnreachableError: etcd does not answer; retry.
        SheepError: somebody else changes these keys.
    """
    earlier = await store.get(keys.importing)
    record = ImportRecord(export.checksum, started, _new_timeline())
    if earlier:
        record = ImportRecord.decode(earlier.value)
    values = imported(export, record.timeline, record.started)
    write = plan_write(ClusterMap.decode(values[HEAD]))
    values |= {**write.staged, **write.puts}
    wanted = {keys.root + key: value for key, value in values.items()}
    marker, present = await _begin(store, keys, export, wanted, record)
    wanted |= _dated(keys, wanted, started)
    config = wanted.pop(keys.config)
    for batch in _batches({k: v for k, v in wanted.items() if k not in present}):
        conditions = [Unchanged(keys.importing, marker), *(Unchanged(k, 0) for k in batch)]
        changes = [Put(key, value) for key, value in batch.items()]
        if await store.commit(Transaction(conditions, changes)) is None:
            raise SheepError(_meddled(keys))
        on_progress(sum(map(len, batch.values())))
    conditions = [Unchanged(keys.importing, marker), Unchanged(keys.config, 0)]
    last: list[Put | Delete] = [Delete(keys.importing), Put(keys.config, config)]
    if await store.commit(Transaction(conditions, last)) is None:
        raise SheepError(_meddled(keys))
    return ImportResult(len(wanted) + 1, bool(present))


def _new_timeline() -> str:
    """Two recoveries from the same metadata issue the same numbers. Only this id differs."""
    return secrets.token_hex(8)


async def _begin(
    store: Store, keys: Keys, export: Export, wanted: Mapping[str, bytes], record: ImportRecord
) -> tuple[int, set[str]]:
    """Create the marker, or find an earlier one; return its revision and the existing keys."""
    found, _ = await store.list(_EVERYTHING)
    _refuse_twin(found, keys, export.cluster)
    there = {kv.key: kv for kv in found if kv.key.startswith(keys.root)}
    marker = there.pop(keys.importing, None)
    if marker is None:
        if there:
            raise UsageError(_occupied(there, keys))
        conditions = [Unchanged(keys.importing, 0), Unchanged(keys.config, 0)]
        put = Put(keys.importing, record.encode())
        revision = await store.commit(Transaction(conditions, [put]))
        if revision is None:
            raise SheepError(_meddled(keys))
        return revision, set()
    if ImportRecord.decode(marker.value).checksum != export.checksum:
        raise UsageError(
            "another file was being imported here, and did not finish: complete that one, or give"
            f" it up with: etcdctl del --prefix {keys.root}"
        )
    if ImportRecord.decode(marker.value) != record:
        raise SheepError(_meddled(keys))
    if any(kv.lease or not _is_same(keys, kv, wanted.get(key)) for key, kv in there.items()):
        raise UsageError(_occupied(there, keys))
    log.info("%d keys of an earlier attempt are there", len(there))
    return marker.mod_revision, set(there)


def _disk(keys: Keys, key: str, value: bytes) -> VdiRecord | None:
    """Return the record in a key, if that is a disk's and can be read."""
    if key.startswith(keys.vdis):
        with suppress(ProtocolError):
            return VdiRecord.decode(value)
    return None


def _dated(keys: Keys, values: Mapping[str, bytes], now: float) -> dict[str, bytes]:
    """Return the disks' records among `values`, as if each disk had changed at `now`."""
    return {
        key: replace(disk, modified=next_time(disk.modified, now)).encode()
        for key, value in values.items()
        if (disk := _disk(keys, key, value))
    }


def _is_same(keys: Keys, found: KeyValue, wanted: bytes | None) -> bool:
    """Return whether an earlier attempt wrote a key. Each attempt gives disks its own time."""
    if wanted is None or found.value == wanted:
        return wanted is not None
    disk, exported = _disk(keys, found.key, found.value), _disk(keys, found.key, wanted)
    return bool(disk and exported and replace(disk, modified=exported.modified) == exported)


def _batches(pending: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    batch: dict[str, bytes] = {}
    size = 0
    for key, value in sorted(pending.items()):
        if batch and (len(batch) == MAX_BATCH or size + len(value) > MAX_BATCH_BYTES):
            yield batch
            batch, size = {}, 0
        batch[key] = value
        size += len(value)
    if batch:
        yield batch


def _refuse_twin(found: list[KeyValue], keys: Keys, cluster: str) -> None:
    """Two clusters with one id would share data directories, and each trust its own map."""
    for kv in found:
        name, _, rest = kv.key.removeprefix(_EVERYTHING).partition("/")
        if rest == "config" and kv.key != keys.config:
            try:
                other = ClusterConfig.decode(kv.value).cluster
            except ProtocolError:
                continue
            if other == cluster:
                raise UsageError(f"this etcd has that cluster already, called {name!r}")


def _occupied(there: Mapping[str, KeyValue], keys: Keys) -> str:
    name = keys.cluster_name
    if running := _running(there, keys):
        return f"{running}: stop all of them, then import, then start them"
    vdis = sum(key.startswith(keys.vdis) for key in there)
    return (
        f"cluster {name!r} is not empty in this etcd: {len(there)} keys, {vdis} disks. Import"
        " under another name (--cluster NAME); or, if none of it is needed any more, stop its"
        f" daemons and mounts and remove it: etcdctl del --prefix {keys.root}"
    )


def _running(there: Mapping[str, KeyValue], keys: Keys) -> str:
    """Say which daemons run; empty if none does."""
    running = sorted({key.rpartition("/")[2] for key in there if key.startswith(keys.alive)})
    name = keys.cluster_name
    nodes = ", ".join(running)
    return f"storage daemons of cluster {name!r} run (node {nodes})" if running else ""


def _meddled(keys: Keys) -> str:
    return (
        f"somebody else changes keys below {keys.root}: stop all daemons and mounts of that"
        " cluster, then try again with the same file"
    )


@dataclass(frozen=True, slots=True)
class Acceptance:
    """What an operator is asked to accept.

    Attributes:
        export: what etcd holds.
        change: advances all counters, provided that nothing changed and there is no leader.
        staged: parts of a large cluster map, which are put before that.
        dating: gives the disks a later time before that; they may be too many for one transaction.
    """

    export: Export
    change: Transaction
    staged: Sequence[Put] = ()
    dating: Sequence[Transaction] = ()


async def propose_acceptance(store: Store, keys: Keys, created: float) -> Acceptance:
    """Read what etcd holds of a cluster that does not run; nothing is changed.

    Args:
        created: seconds since 1970; the disks get this time.

    Raises:
        UsageError: there is no such cluster, it is still served, or numbers would run out.
        ProtocolError: an essential record cannot be read.
        UnreachableError: etcd does not answer.
    """
    export, there = await read_cluster(store, keys, created)
    if running := _running(there, keys):
        raise UsageError(
            f"{running}: stop all of them, then accept, then start them. If none is running, wait"
            " a few seconds: etcd still lists daemons that were killed, or that ran when its"
            " backup was made"
        )
    return _in_place(keys, await as_of_last_write(store, export), there, OLDER_ETCD)


def _in_place(keys: Keys, export: Export, there: Mapping[str, KeyValue], kind: str) -> Acceptance:
    """Return the transactions that begin a timeline in the etcd that `export` was read from."""
    values = imported(export, _new_timeline(), export.created, kind)
    wanted = {keys.root + key: value for key, value in values.items()}
    head = there[keys.map].value if keys.map in there else b""
    staged, changes = as_changes(keys, plan_write(ClusterMap.decode(wanted.pop(keys.map)), head))
    changed = {
        key: value for key, value in wanted.items() if key not in there or there[key].value != value
    }
    # Allocating an id changes a counter, and running daemons soon elect a leader.
    conditions = [
        Unchanged(key, there[key].mod_revision if key in there else 0)
        for key in (*changed, keys.map, keys.config)
    ]
    conditions.append(Unchanged(keys.importing, 0))
    if (leader := there.get(keys.leader)) and not leader.lease:
        # A daemon of 0.6 or earlier could put the leader key without a lease. Such a key never
        # expires, so it would block every recovery.
        conditions.append(Unchanged(keys.leader, leader.mod_revision))
        changes.append(Delete(keys.leader))
    else:
        conditions.append(Unchanged(keys.leader, 0))
    changes += [Put(*item) for item in changed.items()]
    dating = [
        Transaction(
            [*conditions, *(Unchanged(key, there[key].mod_revision) for key in batch)],
            [Put(*item) for item in batch.items()],
        )
        for batch in _batches(_dated(keys, wanted, export.created))
    ]
    return Acceptance(export, Transaction(conditions, changes), staged, dating)


async def accept(store: Store, acceptance: Acceptance) -> None:
    """Let the cluster go on with what etcd holds.

    Raises:
        SheepError: it was changed since it was read; at most the disks' times have changed.
        UnreachableError: etcd does not answer: it may have happened. Safe to retry.
    """
    changed = "etcd was changed meanwhile, and nothing was accepted: run the command again"
    for transaction in acceptance.dating:
        if await store.commit(transaction) is None:
            raise SheepError(changed)
    if await commit_staged(store, acceptance.staged, acceptance.change) is None:
        raise SheepError(changed)


async def continue_member(store: Store, keys: Keys, witnesses: Witnesses, now: float) -> None:
    """Let the cluster go on with one member's data, which no program may reach meanwhile.

    Nodes and VMs may be running. If all nodes were heard and know nothing newer, then nothing is
    lost and no other side exists, so nothing is changed.

    Raises SheepError; the caller then discards this copy of the member.
    """
    if witnesses.all_agree:
        return
    # A lost node's lease would make it look as if it had checked in. Running nodes take new ones.
    for prefix in (keys.alive, keys.leader):
        for kv in (await store.list(prefix))[0]:
            await store.revoke(kv.lease)
    export, there = await read_cluster(store, keys, now)
    # Not the revision of now: that counts this copy's own changes, which the nodes never saw.
    export = replace(export, revision=witnesses.revision)
    await _keep_tokens(
        store, export, [kv for key, kv in there.items() if key.startswith(keys.locks)]
    )
    await accept(store, _in_place(keys, export, there, MEMBER))


async def _keep_tokens(store: Store, export: Export, locks: Sequence[KeyValue]) -> None:
    """Store the tokens of running VMs. If derived from the new base, they would fence the VMs."""
    for kv in locks:
        with suppress(ProtocolError, LeaseGoneError):
            lock = LockRecord.decode(kv.value)
            token = lock.token or export.fencing().token(kv.create_revision)
            put = Put(kv.key, replace(lock, token=token).encode(), kv.lease)
            await store.commit(Transaction([Unchanged(kv.key, kv.mod_revision)], [put]))

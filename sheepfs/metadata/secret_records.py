"""The one place that reads and writes a cluster's secrets in etcd, and finds the key to them.

Etcd's roles are not trusted: `monitor` and `mount` certificates may be able to read and write here.

Always holds:
- A key is used only if this identity wrapped it itself, or a checked certificate sent it.
- An identity that has pinned a key accepts no plain secret and other keys only of a later
  generation, whatever etcd says. Without a cluster key, as without certificates, secrets are plain.
- One transaction changes the key, all secrets and the holders' copies of the key.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ConflictError, UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction, Unchanged
from sheepfs.core.records import Record, SecurityRecord
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transactions import Draft, Records

if TYPE_CHECKING:
    # These are imported late: programs without an identity start faster.
    from sheepfs.identity.cluster_key import ClusterKey
    from sheepfs.identity.key_holder import KeyHolder
    from sheepfs.metadata.key_transfer import Copy, KeyTransfer

_WENT_BACK = (
    "If you have restored etcd from older data, give the saved key: sheepctl cluster key --install"
    " FILE. If not, somebody has tampered with etcd"
)

_R = TypeVar("_R", bound=Record)
_T = TypeVar("_T")


class NoKeyError(UnreachableError):
    """This identity lacks the cluster key. Services try again, as when etcd is unreachable."""


@dataclass(frozen=True, slots=True)
class SealRecord(Record):
    """`seal`: which key the secrets are sealed with."""

    key_id: str = ""
    """Empty: they are plain."""
    has_history: bool = False
    """Etcd's old revisions may still have secrets that are plain, or under a former key."""


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """All below the prefix of the secrets, at one revision."""

    seal: SealRecord
    seal_revision: int
    copies: Mapping[str, bytes]
    """By the id of their identity."""
    secrets: Mapping[str, KeyValue]

    @property
    def has_sealed(self) -> bool:
        return any(map(_is_sealed, self.secrets.values()))


class Secrets:
    """The secrets of one cluster, as the identity of `store` gets them.

    A *path* is a secret's key in etcd. All methods may raise NoKeyError, and DeniedError for a role
    that gets no secrets.
    """

    def __init__(self, store: Store, keys: Keys, records: Records | None = None) -> None:
        self._store = store
        self._keys = keys
        self._records = records or Records(store, keys)

    async def read(self, path: str, draft: Draft | None = None) -> bytes | None:
        """Return a secret; `draft` then depends on it. A forged one is logged and left out."""
        snapshot = await self._snapshot()
        found = snapshot.secrets.get(path)
        if draft is not None:
            draft.unchanged(path, found.mod_revision if found else 0)
        if found is None:
            return None
        return self._records.parsed(found, partial(self._open, await self._key(snapshot)))

    async def get(self, path: str, kind: type[_R], draft: Draft | None = None) -> _R | None:
        """Like `read`, for a record. Raises ProtocolError too."""
        found = await self.read(path, draft)
        return None if found is None else kind.decode(found)

    async def read_all(self, prefix: str, parse: Callable[[bytes], _T]) -> dict[str, _T]:
        """Return the secrets below a prefix by name. Bad ones are logged and left out."""
        snapshot = await self._snapshot()
        key = await self._key(snapshot)
        found = {}
        for path, kv in snapshot.secrets.items():
            if path.startswith(prefix):
                item = self._records.parsed(kv, lambda kv: parse(self._open(key, kv)))
                if item is not None:
                    found[path.removeprefix(prefix)] = item
        return found

    async def export(self) -> dict[str, bytes]:
        """Return all secrets, opened, by their paths below the prefix."""
        return await self.read_all(self._keys.secrets, bytes)

    async def put(self, draft: Draft, path: str, value: Record | bytes) -> None:
        """Draft the writing of a secret."""
        snapshot = await self._snapshot()
        content = value.encode() if isinstance(value, Record) else value
        seal = snapshot.seal
        if key := await self._key(snapshot):
            content = key.seal(self._label(path), content)
            seal = replace(seal, key_id=key.id)
        draft.put(path, content)
        # Rewriting the record makes a concurrent change of the key start over, and see this secret.
        draft.unchanged(self._keys.seal, snapshot.seal_revision)
        draft.put(self._keys.seal, seal)

    async def key(self) -> ClusterKey | None:
        """Return the cluster key; None if the secrets are plain."""
        return await self._key(await self._snapshot())

    async def key_id(self) -> str:
        """Return the id of the cluster key, without fetching the key; empty if there is none."""
        return (await self._records.get(self._keys.seal, SealRecord) or SealRecord()).key_id

    async def install(self, key: ClusterKey, exported: Mapping[str, bytes] | None = None) -> None:
        """Give this identity a saved key, or a cluster without a key its first. Idempotent.

        Args:
            exported: secrets to add, as `export` returns them.

        Raises UsageError: the secrets in etcd are sealed with another key.
        """

        async def decide(draft: Draft) -> None:
            snapshot = await self._snapshot()
            current = snapshot.seal.key_id
            # The record may be wrong, but a key that opens the authority is the right one.
            if current not in ("", key.id) and not self._opens_authority(key, snapshot):
                raise UsageError(f"this is the key {key.id}, but the cluster's key is {current}")
            is_sealed = current or snapshot.has_sealed
            self._draft_sealing(draft, snapshot, key if is_sealed else None, key, exported or {})

        await self._records.commit(decide)
        self._pin(key)

    async def change_key(
        self, old: ClusterKey | None, new: ClusterKey, copies: Iterable[Copy] = ()
    ) -> None:
        """Seal all secrets with a new key. Raises ConflictError: `old` is no longer the key."""
        given = dict(copies)

        async def decide(draft: Draft) -> None:
            snapshot = await self._snapshot()
            if await self._key(snapshot) != old:
                raise ConflictError("another host has just changed the cluster key: try again")
            self._draft_sealing(draft, snapshot, old, new, {})
            for id_ in sorted({*snapshot.copies, *given} - {self._holder().me.id}):
                if id_ in given:
                    draft.put(self._keys.key_copies + id_, given[id_])
                else:
                    draft.delete(self._keys.key_copies + id_)

        await self._records.commit(decide)
        self._pin(new)

    async def recall_key(self) -> None:
        """If etcd names no key, pin the newest that a daemon still has. Raises UsageError."""
        if (await self._snapshot()).seal.key_id:
            return
        transfer = await self.transfer()
        key, pinned = await transfer.fetch(), self.pinned
        if key and (pinned is None or key.generation > pinned.generation):
            self._holder().pin(self._keys.cluster_name, key)

    async def keep_copy(self) -> None:
        """Store this identity's copy of the key in etcd, if it has only pinned it."""
        snapshot, holder = await self._snapshot(), self._holder()
        key = await self._key(snapshot)
        if key and holder.own.unwrap(snapshot.copies.get(holder.me.id, b"")) != key:
            await self._store_copy(holder, snapshot, key)

    async def plain_names(self) -> list[str]:
        """Return the secrets that are not sealed, by their paths below the prefix."""
        found = (await self._snapshot()).secrets
        return [self._label(path) for path, kv in found.items() if not _is_sealed(kv)]

    async def transfer(self) -> KeyTransfer:
        """Return the means to pass a key to and from the storage daemons."""
        from sheepfs.metadata.key_transfer import KeyTransfer

        stored = await read_map(self._store, self._keys)
        found = stored.map if stored else ClusterMap(0, "")
        return KeyTransfer(self._holder(), found, await self._revoked())

    async def answer_transfer(self, asked: Mapping[str, Any]) -> dict[str, str]:
        """Reply to a `KeyTransfer`, as a daemon. It asks no other, or two would ask each other."""
        from sheepfs.metadata.key_transfer import answer

        holder = self._holder()
        key = self._own_key(holder, await self._snapshot())
        key = key or holder.pinned(self._keys.cluster_name)
        return answer(holder, key, await self._revoked(), asked)

    @property
    def may_hold_key(self) -> bool:
        """Whether this program has a certificate of a role that gets the cluster key."""
        if self._store.identity is None:
            return False
        from sheepfs.identity.credentials import describe
        from sheepfs.identity.key_holder import ROLES

        return describe(self._store.identity).role in ROLES

    @property
    def pinned(self) -> ClusterKey | None:
        """The key in this identity's directory."""
        return self._holder().pinned(self._keys.cluster_name)

    def _holder(self) -> KeyHolder:
        from sheepfs.identity.key_holder import KeyHolder
        from sheepfs.metadata.etcd_errors import DeniedError

        if self._store.identity is None or not self.may_hold_key:
            raise DeniedError("the cluster's secrets need a certificate of the role node or admin")
        return KeyHolder(self._store.identity)

    async def _snapshot(self) -> _Snapshot:
        found, _ = await self._store.list(self._keys.secrets)
        seal, revision = SealRecord(), 0
        copies, secrets = {}, {}
        for kv in found:
            if kv.key == self._keys.seal:
                decoded = self._records.parsed(kv, lambda kv: SealRecord.decode(kv.value))
                seal, revision = decoded or SealRecord("unknown"), kv.mod_revision
            elif kv.key.startswith(self._keys.key_copies):
                copies[kv.key.removeprefix(self._keys.key_copies)] = kv.value
            else:
                secrets[kv.key] = kv
        return _Snapshot(seal, revision, copies, secrets)

    async def _key(self, snapshot: _Snapshot) -> ClusterKey | None:
        wanted = snapshot.seal.key_id
        if not wanted and not self.may_hold_key:
            return None
        holder = self._holder()
        pinned = holder.pinned(self._keys.cluster_name)
        if pinned and not wanted and snapshot.secrets and not snapshot.has_sealed:
            raise NoKeyError(f"the secrets in etcd are no longer sealed. {_WENT_BACK}")
        if not wanted or (pinned and pinned.id == wanted):
            return pinned
        key = self._own_key(holder, snapshot) or await self._fetch(holder, snapshot)
        if pinned and key.generation <= pinned.generation:
            raise NoKeyError(
                f"etcd names the cluster key {wanted}, which was replaced. {_WENT_BACK}"
            )
        self._pin(key)
        return key

    def _own_key(self, holder: KeyHolder, snapshot: _Snapshot) -> ClusterKey | None:
        """Return the key that etcd names, if this identity has a copy of it."""
        in_etcd = holder.own.unwrap(snapshot.copies.get(holder.me.id, b""))
        known = holder.pinned(self._keys.cluster_name), in_etcd
        return next((key for key in known if key and key.id == snapshot.seal.key_id), None)

    async def _fetch(self, holder: KeyHolder, snapshot: _Snapshot) -> ClusterKey:
        """Get the key from a daemon, and keep a copy in etcd."""
        transfer = await self.transfer()
        key = await transfer.fetch(snapshot.seal.key_id)
        if key is None:
            reasons = (f"node {node}: {why}" for node, why in sorted(transfer.failures.items()))
            raise NoKeyError(
                f"{holder.me.name} lacks the cluster key, and no storage daemon gave it"
                f" ({next(reasons, 'there is none')}). Start the other hosts, or give the saved"
                " key: sheepctl cluster key --install FILE"
            )
        await self._store_copy(holder, snapshot, key)
        return key

    async def _store_copy(self, holder: KeyHolder, snapshot: _Snapshot, key: ClusterKey) -> None:
        # An expired token must be harmless, but would open its copy for good.
        if not holder.me.is_token:
            unchanged = Unchanged(self._keys.seal, snapshot.seal_revision)
            copy = Put(self._keys.key_copies + holder.me.id, holder.own.wrap(key))
            await self._store.commit(Transaction([unchanged], [copy]))

    def _pin(self, key: ClusterKey) -> None:
        # Services cannot write the identity's directory. The host's daily upkeep does it for them.
        with suppress(UsageError):
            self._holder().pin(self._keys.cluster_name, key)

    def _draft_sealing(
        self,
        draft: Draft,
        snapshot: _Snapshot,
        old: ClusterKey | None,
        new: ClusterKey,
        added: Mapping[str, bytes],
    ) -> None:
        """Draft all secrets under `new`, and this identity's copy. Forged ones stay unreadable."""
        opened = {}
        for path, kv in snapshot.secrets.items():
            draft.unchanged(path, kv.mod_revision)
            if (content := self._records.parsed(kv, partial(self._open, old))) is not None:
                opened[self._label(path)] = content
        for label, content in {**opened, **added}.items():
            draft.put(self._keys.secrets + label, new.seal(label, content))
        had_secrets = bool(snapshot.secrets or snapshot.seal_revision)
        has_history = snapshot.seal.has_history or (had_secrets and old != new)
        draft.unchanged(self._keys.seal, snapshot.seal_revision)
        draft.put(self._keys.seal, replace(snapshot.seal, key_id=new.id, has_history=has_history))
        holder = self._holder()
        draft.put(self._keys.key_copies + holder.me.id, holder.own.wrap(new))

    def _open(self, key: ClusterKey | None, kv: KeyValue) -> bytes:
        if key is not None:
            return key.open(self._label(kv.key), kv.value)
        if _is_sealed(kv):
            raise NoKeyError(
                "the secrets are sealed, but etcd no longer names their key. Give the saved key:"
                " sheepctl cluster key --install FILE"
            )
        return kv.value

    def _opens_authority(self, key: ClusterKey, snapshot: _Snapshot) -> bool:
        with suppress(KeyError, UsageError):
            self._open(key, snapshot.secrets[self._keys.authority])
            return True
        return False

    def _label(self, path: str) -> str:
        return path.removeprefix(self._keys.secrets)

    async def _revoked(self) -> Collection[str]:
        security = await self._records.get(self._keys.setting("security"), SecurityRecord)
        return security.revoked if security else ()


def _is_sealed(kv: KeyValue) -> bool:
    """Like `cluster_key.sealed_by`, without loading the cryptography library."""
    return kv.value.startswith(b'{"format": 3, "sealed_by"')

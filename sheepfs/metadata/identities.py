"""The cluster's identities and the authority that signs their certificates, stored in etcd.

Always holds:
- Every certificate issued here has a record, from before it is handed out until it expires or is
  revoked. If etcd has users, the identity is one for the same period.
- A revocation is kept until the identity's certificates have expired.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.records import IdentityRecord, SecurityRecord
from sheepfs.identity.authority import DAYS, Authority
from sheepfs.identity.credentials import TOKEN, role_of
from sheepfs.identity.key_holder import ROLES, KeyHolder
from sheepfs.identity.private_key import PublicKey
from sheepfs.identity.roles import Role
from sheepfs.identity.succession import checked_authorities
from sheepfs.metadata.clocks import CompareClocks, assume_agreement
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_users import EtcdUsers
from sheepfs.metadata.secret_records import Secrets
from sheepfs.metadata.transactions import Draft, Records

DAY_S = 86400.0


class Identities:
    """The identities of one cluster."""

    def __init__(self, store: Etcd, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._records = Records(store, keys)
        self.secrets = Secrets(store, keys, self._records)
        self._users = EtcdUsers(store, keys)

    async def authority(self) -> Authority:
        """Read the authority. Raises TerminalError: the cluster keeps none."""
        found = await self.secrets.read(self._keys.authority)
        if found is None:
            raise TerminalError(
                "this cluster's authority is not in etcd: `sheepctl identity adopt` puts it there"
            )
        return Authority.unpack(json.loads(found))

    async def adopt(self, authority: Authority) -> None:
        """Store the signing authority. Raises TerminalError if there is a different one."""
        content = json.dumps(authority.pack()).encode()
        key = self._keys.authority
        signs = (await self.security()).signs
        if signs and authority.id != signs:
            raise TerminalError(
                f"this is {authority.id}, but the certificates were signed by {signs}"
            )

        async def decide(draft: Draft) -> None:
            found = await self.secrets.read(key, draft)
            if found is None:
                await self.secrets.put(draft, key, content)
            elif found != content:
                raise TerminalError("this cluster has another authority already")

        await self._records.commit(decide)

    async def all(self) -> list[IdentityRecord]:
        """Return all identities, sorted by name."""
        found = await self._records.read_all(
            self._keys.identities, lambda kv: IdentityRecord.decode(kv.value)
        )
        return sorted(found, key=lambda one: (one.name, one.id))

    async def issue(
        self,
        directory: Path,
        id_: str,
        name: str,
        days: int = DAYS,
        addresses: Sequence[str] = (),
    ) -> None:
        """Write an identity into a directory; see `Authority.issue`. Raises as `certify`."""
        authority, security = await self.authority(), await self.security()
        if self._store.identity is not None:
            checked_authorities(security, self._store.identity)
        key = await self.secrets.key()
        # A person may be an admin for just a week. Hosts must be able to renew.
        is_brief = days < DAYS and role_of(id_) is Role.ADMIN
        until = time.time() + days * DAY_S
        await self.register(id_, name, until, authority.id, security.trusted, is_brief=is_brief)
        trusted = "".join(security.authorities.values())
        authority.issue(id_, name, directory, days, addresses, trusted)
        # A token must be harmless once it has expired, so it does not contain the cluster key.
        if key and role_of(id_) in ROLES and name != TOKEN:
            KeyHolder(directory).pin(self._keys.cluster_name, key)

    async def certify(
        self,
        key: PublicKey,
        id_: str,
        name: str,
        addresses: Sequence[str] = (),
        authority: str = "",
        trusts: str = "",
    ) -> bytes:
        """Return a certificate, in PEM; see `Authority.certify`.

        Args:
            authority, trusts: see `IdentityRecord`. The new certificate counts only once its owner
                presents it, since the owner may fail to store it.

        Raises:
            UsageError: the name is too long, or the identity was revoked or is not renewable.
            TerminalError: the cluster keeps no authority.
        """
        signing = await self.authority()
        certificate = signing.certify(id_, name, key, addresses=addresses)
        await self.register(id_, name, time.time() + DAYS * DAY_S, authority, trusts)
        return certificate

    async def register(
        self,
        id_: str,
        name: str,
        until: float,
        authority: str = "",
        trusts: str = "",
        *,
        is_brief: bool = False,
    ) -> None:
        """Record a new identity, or a newer certificate of a known one.

        Args:
            authority, trusts, is_brief: see `IdentityRecord`.

        Raises UsageError: it was revoked, or is not renewable.
        """
        role = role_of(id_)

        async def decide(draft: Draft) -> SecurityRecord:
            security = await self._security(draft)
            if id_ in security.revoked:
                raise UsageError(f"{name} ({id_}) was revoked")
            old = await draft.get(self._keys.identity(id_), IdentityRecord)
            if old is not None and old.is_brief:
                raise UsageError(
                    f"{name} has only a temporary certificate: `sheepctl identity issue` makes"
                    " another"
                )
            # An earlier certificate may expire later, and a revocation must cover it too.
            last = max(until, old.until if old else 0)
            # This is peer input of any length, so store it only if it has the expected value.
            known = trusts if trusts == security.trusted else ""
            record = IdentityRecord(id_, role.value, name, last, is_brief, authority, known)
            draft.put(self._keys.identity(id_), record)
            return security

        if (await self._records.commit(decide)).etcd_users:
            await self._users.add(id_, role)

    async def revoke(self, who: IdentityRecord) -> None:
        """Revoke an identity: at once in etcd, within moments at storage daemons."""

        async def decide(draft: Draft) -> SecurityRecord:
            security = await self._security(draft)
            # A revocation outlasts its certificate, or a clock that is ahead would undo it. With a
            # clock that is ahead by more than `DAYS`, all certificates seem expired anyway.
            past = time.time() - DAYS * DAY_S
            left = {id_: until for id_, until in security.revoked.items() if float(until) > past}
            new = replace(security, revoked={**left, who.id: str(who.until)})
            draft.put(self._keys.setting("security"), new)
            return new

        if (await self._records.commit(decide)).etcd_users:
            await self._users.remove(who.id)
        # Delete the record last, so that an interrupted revocation can be retried.
        await self._forget(who.id)

    async def _forget(self, id_: str) -> None:
        gone = self._keys.identity(id_), self._keys.key_copies + id_
        await self._store.commit(Transaction([], [Delete(key) for key in gone]))

    async def resign(self, id_: str) -> None:
        """Revoke an identity at its own request. Idempotent."""
        for who in await self.all():
            if who.id == id_:
                await self.revoke(who)

    async def forget_ended(self, compare_clocks: CompareClocks = assume_agreement) -> None:
        """Remove identities whose last certificate has expired, but for storage hosts.

        Those may have renewed theirs without the cluster, which they tell at their next upkeep.
        """
        for who in await self.all():
            is_host = who.role == Role.NODE.value and who.name != TOKEN
            if who.until < time.time() and not is_host:
                if await compare_clocks():
                    return
                await self._forget(who.id)
                await self._users.remove(who.id)

    async def limit_etcd(self) -> None:
        """Restrict each identity in etcd to what its role needs, and deny all others.

        The caller must be registered, or it locks itself out.
        """

        async def decide(draft: Draft) -> None:
            security = await self._security(draft)
            draft.put(self._keys.setting("security"), replace(security, etcd_users=True))

        await self._users.make_roles()
        await self._users.revoke_former_rights()
        # First, so that an identity that registers meanwhile becomes a user, too.
        await self._records.commit(decide)
        for who in await self.all():
            await self._users.add(who.id, role_of(who.id))
        await self._users.require()

    async def follow_version(self) -> None:
        """Update etcd's role permissions for this version, if access is restricted."""
        if (await self.security()).etcd_users:
            await self._users.make_roles()

    async def finish_upgrade(self) -> None:
        """Revoke the permissions in etcd that only earlier releases need."""
        if (await self.security()).etcd_users:
            await self._users.revoke_former_rights()

    async def security(self) -> SecurityRecord:
        """Return the cluster's access settings."""
        key = self._keys.setting("security")
        return await self._records.get(key, SecurityRecord) or SecurityRecord()

    async def _security(self, draft: Draft) -> SecurityRecord:
        return await draft.get(self._keys.setting("security"), SecurityRecord) or SecurityRecord()

"""Who has a certificate of the cluster, and the authority that signs them; both are in etcd.

Always holds:
- Whoever got a certificate from here has a record, from before he has it until it has ended or was
  revoked. Where etcd has users, he is one for as long.
- What was revoked stays so until its certificates have ended by themselves.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction, Unchanged
from sheepfs.core.records import IdentityRecord, SecurityRecord
from sheepfs.identity.authority import DAYS, Authority
from sheepfs.identity.credentials import role_of
from sheepfs.identity.private_key import PublicKey
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_users import EtcdUsers
from sheepfs.metadata.transactions import Draft, Records

DAY_S = 86400.0


class Identities:
    """The identities of one cluster."""

    def __init__(self, store: Etcd, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._records = Records(store, keys)
        self._users = EtcdUsers(store, keys)

    async def authority(self) -> Authority:
        """Read the authority. Raises TerminalError: the cluster keeps none."""
        found = await self._store.get(self._keys.authority)
        if found is None:
            raise TerminalError(
                "this cluster's authority is not in etcd: `sheepctl identity adopt` puts it there"
            )
        return Authority.unpack(json.loads(found.value))

    async def adopt(self, authority: Authority) -> None:
        """Keep an authority, which signs from now on. Raises TerminalError: another one does."""
        content = json.dumps(authority.pack()).encode()
        key = self._keys.authority
        signs = (await self.security()).signs
        if signs and authority.id != signs:
            raise TerminalError(f"this is {authority.id}, and certificates are of {signs}")
        await self._store.commit(Transaction([Unchanged(key, 0)], [Put(key, content)]))
        found = await self._store.get(key)
        if found is None or found.value != content:
            raise TerminalError("this cluster has another authority already")

    async def all(self) -> list[IdentityRecord]:
        """Return who has a certificate, by name."""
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
        # An admin is a person, who may be one for a week. Hosts have to go on.
        is_brief = days < DAYS and role_of(id_) is Role.ADMIN
        until = time.time() + days * DAY_S
        await self.register(id_, name, until, authority.id, security.trusted, is_brief=is_brief)
        trusted = "".join(security.authorities.values())
        authority.issue(id_, name, directory, days, addresses, trusted)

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
            authority, trusts: see `IdentityRecord`. The certificate that is given here counts when
                its owner comes with it: he may fail to keep it.

        Raises:
            UsageError: the name is too long, or the identity was revoked, or is to end.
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
        """Know an identity from now on, or that it has a newer certificate.

        Args:
            authority, trusts, is_brief: see `IdentityRecord`.

        Raises UsageError: it was revoked, or is to end.
        """
        role = role_of(id_)

        async def decide(draft: Draft) -> SecurityRecord:
            security = await self._security(draft)
            if id_ in security.revoked:
                raise UsageError(f"{name} ({id_}) was revoked")
            old = await draft.get(self._keys.identity(id_), IdentityRecord)
            if old is not None and old.is_brief:
                raise UsageError(
                    f"{name} has a certificate for a while only: `sheepctl identity issue` makes"
                    " another"
                )
            # A former certificate may last longer: if revoked, it is to stay so for all its time.
            last = max(until, old.until if old else 0)
            # What others say is kept only if it is what it should be: it may be of any length.
            known = trusts if trusts == security.trusted else ""
            record = IdentityRecord(id_, role.value, name, last, is_brief, authority, known)
            draft.put(self._keys.identity(id_), record)
            return security

        if (await self._records.commit(decide)).etcd_users:
            await self._users.add(id_, role)

    async def revoke(self, who: IdentityRecord) -> None:
        """Let somebody in no more: at once in etcd, within moments at storage daemons."""

        async def decide(draft: Draft) -> SecurityRecord:
            security = await self._security(draft)
            now = time.time()
            left = {id_: until for id_, until in security.revoked.items() if float(until) > now}
            new = replace(security, revoked={**left, who.id: str(who.until)})
            draft.put(self._keys.setting("security"), new)
            return new

        if (await self._records.commit(decide)).etcd_users:
            await self._users.remove(who.id)
        # Last: by it he is found again, should this break off.
        await self._store.commit(Transaction([], [Delete(self._keys.identity(who.id))]))

    async def resign(self, id_: str) -> None:
        """Let somebody in no more who wants it so himself. Again is fine."""
        for who in await self.all():
            if who.id == id_:
                await self.revoke(who)

    async def forget_ended(self) -> None:
        """Remove whoever's last certificate has ended."""
        for who in await self.all():
            if who.until < time.time():
                await self._store.commit(Transaction([], [Delete(self._keys.identity(who.id))]))
                await self._users.remove(who.id)

    async def limit_etcd(self) -> None:
        """Let everybody do in etcd only what his role needs, and nobody else anything.

        Who asks is to be registered: else he is shut out himself.
        """

        async def decide(draft: Draft) -> None:
            security = await self._security(draft)
            draft.put(self._keys.setting("security"), replace(security, etcd_users=True))

        await self._users.make_roles()
        # First, so that who registers meanwhile becomes a user, too.
        await self._records.commit(decide)
        for who in await self.all():
            await self._users.add(who.id, role_of(who.id))
        await self._users.require()

    async def follow_version(self) -> None:
        """Let roles do in etcd what they need in this version, if they are limited at all."""
        if (await self.security()).etcd_users:
            await self._users.make_roles()

    async def security(self) -> SecurityRecord:
        """Return whom the cluster lets in."""
        key = self._keys.setting("security")
        return await self._records.get(key, SecurityRecord) or SecurityRecord()

    async def _security(self, draft: Draft) -> SecurityRecord:
        return await draft.get(self._keys.setting("security"), SecurityRecord) or SecurityRecord()

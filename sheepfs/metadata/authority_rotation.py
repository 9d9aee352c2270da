"""Rotating the cluster's certificate authority without downtime.

There are three steps (`Rotation`): trust the new authority beside the old one, get certificates
from the new one, forget the old one. A step ends when every identity has completed it.

Always holds:
- Nobody gets a certificate that somebody else does not recognize yet.
- Once the last step begins, storage daemons refuse certificates of the old authority. Its key is
  gone from etcd one step earlier.
- Each step is one transaction. Repeating it, even concurrently, changes nothing.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from sheepfs.core.errors import SheepError, TerminalError, UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.records import EventRecord, IdentityRecord, Rotation, SecurityRecord
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import Peer
from sheepfs.metadata.clocks import CompareClocks, assume_agreement
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.event_log import EventRecords
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.store import parse_endpoints
from sheepfs.metadata.transactions import Draft, Records

_Decide = Callable[[Draft, SecurityRecord], Awaitable[SecurityRecord]]
_EVENT_TEXTS = {
    Rotation.TRUST: "the authority {new} will replace {old}: all hosts must trust it",
    Rotation.RENEW: "the authority {new} signs certificates now: all hosts must renew theirs",
    Rotation.FORGET: "certificates of the authority before {new} are refused:"
    " all hosts must stop trusting it",
    "": "the authority {new} has taken over: nobody trusts the one before it",
}
"""Step -> the event with which it begins."""


class AuthorityRotation:
    """Leads a cluster from one authority to the next.

    Args:
        me: the acting node or admin; None if it has no certificate.
    """

    def __init__(
        self,
        store: Etcd,
        keys: Keys,
        me: Peer | None,
        compare_clocks: CompareClocks = assume_agreement,
    ) -> None:
        self._store = store
        self._keys = keys
        self._records = Records(store, keys)
        self._identities = Identities(store, keys)
        self._secrets = self._identities.secrets
        self._me = me
        self._compare_clocks = compare_clocks

    async def begin(self, cluster: str) -> bool:
        """Create the next authority, for all to trust. False: a rotation is already running.

        Raises TerminalError: the cluster keeps no authority.
        """
        old, new = await self._identities.authority(), Authority.create(cluster)

        async def decide(draft: Draft, security: SecurityRecord) -> SecurityRecord:
            is_made = await self._secrets.read(self._keys.next_authority, draft) is not None
            # Metadata exports omit the next authority, so an import needs a new one.
            if security.rotation and (is_made or security.rotation != Rotation.TRUST):
                return security
            packed = json.dumps(new.pack()).encode()
            await self._secrets.put(draft, self._keys.next_authority, packed)
            both = {one.id: one.certificate for one in (old, new)}
            return replace(
                security, authorities=both, rotation=Rotation.TRUST, endorsement=old.endorse(new)
            )

        return await self._change(decide, old.id)

    async def endorse(self) -> None:
        """Add the endorsement to a rotation that an earlier release has begun without one."""
        key = self._keys.setting("security")

        async def decide(draft: Draft) -> None:
            security = await draft.get(key, SecurityRecord)
            if security is None or security.rotation != Rotation.TRUST or security.endorsement:
                return
            if found := await self._secrets.read(self._keys.next_authority, draft):
                old, new = await self._identities.authority(), Authority.unpack(json.loads(found))
                draft.put(key, replace(security, endorsement=old.endorse(new)))

        await self._records.commit(decide)

    async def behind(self) -> Sequence[IdentityRecord]:
        """Return the unexpired identities that have not completed the current step."""
        security = await self._identities.security()
        everybody = await self._identities.all()
        late = [who for who in everybody if not who.follows(security)]
        valid = [who for who in late if who.until > time.time()]
        # Going on without a host locks it out, so its certificate must really have expired.
        return late if valid != late and await self._compare_clocks() else valid

    async def go_on(self) -> bool:
        """Begin the next step if everybody has completed this one; return whether it began.

        Raises TerminalError: etcd has to be restarted first.
        """
        security = await self._identities.security()
        if not security.rotation or await self.behind():
            return False
        step = Rotation(security.rotation)
        if step is Rotation.TRUST:
            await self._check_etcd(security)

        async def decide(draft: Draft, found: SecurityRecord) -> SecurityRecord:
            if (found.rotation, found.authorities) != (step, security.authorities):
                return found
            if step is Rotation.TRUST:
                await self._let_sign(draft)
                return replace(found, rotation=Rotation.RENEW)
            if step is Rotation.RENEW:
                newest = dict([*found.authorities.items()][-1:])
                return replace(found, authorities=newest, rotation=Rotation.FORGET)
            return replace(found, rotation="", endorsement="")

        return await self._change(decide)

    async def _change(self, decide: _Decide, old: str = "") -> bool:
        """Change the security record and log an event; return whether anything changed."""
        key = self._keys.setting("security")

        async def change(draft: Draft) -> SecurityRecord | None:
            found = await draft.get(key, SecurityRecord) or SecurityRecord()
            new = await decide(draft, found)
            if new == found:
                return None
            draft.put(key, new)
            return new

        changed = await self._records.commit(change)
        if changed is None:
            return False
        text = _EVENT_TEXTS[changed.rotation].format(new=[*changed.authorities][-1], old=old)
        event = EventRecord(0, time.time(), self._name(), "authority", "info", text)
        with suppress(SheepError):
            await EventRecords(self._records).add([event])
        return True

    def _name(self) -> str:
        return f"{self._me.role.value} {self._me.name}" if self._me else "sheepctl"

    async def _let_sign(self, draft: Draft) -> None:
        """Put the new authority, with its key, in the place of the old one."""
        new = await self._secrets.read(self._keys.next_authority, draft)
        if new is None:
            raise TerminalError(
                "the key of the new authority is lost: `sheepctl identity rotate --begin` makes"
                " another one"
            )
        await self._secrets.put(draft, self._keys.authority, new)
        draft.delete(self._keys.next_authority)

    async def _check_etcd(self, security: SecurityRecord) -> None:
        """Raise TerminalError if etcd does not recognize the new authority's certificates yet.

        Etcd reads its trusted authorities only at startup. Without this check, everybody who renews
        a certificate would be locked out.
        """
        found = await self._secrets.read(self._keys.next_authority)
        if found is None or self._me is None:
            return
        new = Authority.unpack(json.loads(found))
        with tempfile.TemporaryDirectory() as directory:
            trusted = "".join(security.authorities.values())
            new.issue(self._me.id, self._me.name, Path(directory), days=1, trusted=trusted)
            for where in self._store.endpoints.split(","):
                (endpoint,) = parse_endpoints(where)
                if endpoint.is_secure:
                    await self._try(where, Path(directory))

    async def _try(self, endpoint: str, identity: Path) -> None:
        async with Etcd(endpoint, identity=identity) as etcd:
            try:
                await etcd.get(self._keys.config)
            except UnreachableError as error:
                raise TerminalError(
                    f"etcd at {endpoint} does not trust the new authority yet; restart it there:"
                    f" systemctl restart etcd ({error})"
                ) from error

"""CERTIFY: renew or revoke a client's certificate, or issue the first one to a host that joins.

The same request passes the cluster key (`sheepfs.metadata.key_transfer`).

Always holds:
- A client keeps its role and its id. Only a client with a token gets a new id and chooses its name.
"""

from __future__ import annotations

from typing import Any

from sheepfs.core.errors import UsageError
from sheepfs.core.wire import Buffer, Header
from sheepfs.identity.authority import new_id
from sheepfs.identity.credentials import TOKEN
from sheepfs.identity.key_holder import ROLES
from sheepfs.identity.private_key import load_public
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities
from storaged.net.server import Client, json_object
from storaged.replica.requests import Requests


class Certification:
    """Signs certificates in the name of the cluster's authority."""

    def __init__(self, identities: Identities, requests: Requests) -> None:
        self._identities = identities
        self._requests = requests

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """CERTIFY: sign a key."""
        self._requests.answer(client, header, self._certify, json_object(payload))

    async def _certify(self, client: Client, header: Header, asked: dict[str, Any]) -> None:
        peer = client.certificate
        if peer is None:
            raise UsageError("this request needs a certificate or a token")
        if asked.get("revoke"):
            await self._identities.resign(peer.id)
            client.reply_json(header, {})
            return
        if "cluster_key" in asked:
            if peer.role not in ROLES:
                raise UsageError(f"the role {peer.role.value} does not get the cluster key")
            client.reply_json(header, await self._identities.secrets.answer_transfer(asked))
            return
        addresses = asked.get("addresses", [])
        if not isinstance(addresses, list) or (addresses and peer.role is not Role.NODE):
            raise UsageError("addresses are a list, and for hosts with a storage daemon")
        id_, name = peer.id, peer.name
        if peer.is_token:
            id_, name = new_id(peer.role), str(asked.get("name"))
            if name == TOKEN:
                raise UsageError(f"the name {name!r} is reserved for join tokens")
        certificate = await self._identities.certify(
            load_public(str(asked.get("key"))),
            id_,
            name,
            list(map(str, addresses)),
            peer.authority,
            str(asked.get("trusts", "")),
        )
        client.reply_json(header, {"certificate": certificate.decode()})

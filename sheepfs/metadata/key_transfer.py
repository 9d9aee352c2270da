"""Passing the cluster key to and from storage daemons: both sides of these CERTIFY requests.

The daemons' addresses come from etcd, and may lead to anybody. So the key travels only wrapped for
a checked certificate (`KeyHolder.shared_with`).
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple, TypeVar

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, SheepError, UsageError
from sheepfs.core.wire import Op
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.credentials import read_certificate
from sheepfs.identity.key_holder import KeyHolder
from sheepfs.net.link import Link, connect_node
from sheepfs.runtime.tasks import gather, plain_errors

log = logging.getLogger(__name__)

TIMEOUT_S = 10.0

_T = TypeVar("_T")


class Copy(NamedTuple):
    """The cluster key, as an identity has wrapped it for itself."""

    identity: str
    wrapped: bytes


class KeyTransfer:
    """Asks all daemons of a cluster map.

    Attributes:
        failures: node -> why its request failed.
    """

    def __init__(self, holder: KeyHolder, found: ClusterMap, revoked: Collection[str]) -> None:
        self._holder = holder
        self._map = found
        self._revoked = revoked
        self.failures: dict[int, str] = {}

    async def fetch(self, key_id: str = "") -> ClusterKey | None:
        """Return the key with this id from the first daemon that has it; by default the newest."""
        found: list[ClusterKey] = []

        async def get(link: Link) -> None:
            reply = await self._call(link, "get")
            shared = self._holder.shared_with(str(reply["certificate"]), self._revoked)
            key = shared.unwrap(str(reply["wrapped"]).encode())
            if key is None or key_id not in ("", key.id):
                raise UsageError("it has another key")
            found.append(key)
            if key_id:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node in self._map.nodes:
                nursery.start_soon(self._ask, node, get)
        return max(found, key=lambda key: key.generation, default=None)

    async def hand_out(self, key: ClusterKey) -> list[Copy]:
        """Have each daemon wrap a key for itself. Nothing changes until the copies are stored."""

        async def give(link: Link) -> Copy:
            certificate = str((await self._call(link, "identify"))["certificate"])
            shared = self._holder.shared_with(certificate, self._revoked)
            reply = await self._call(link, "wrap", wrapped=shared.wrap(key).decode())
            return Copy(read_certificate(certificate.encode()).id, str(reply["wrapped"]).encode())

        answers = await gather(lambda node: self._ask(node, give), list(self._map.nodes))
        return [copy for _, copy in answers if copy]

    async def _call(self, link: Link, what: str, **more: str) -> Mapping[str, Any]:
        asked = {"cluster_key": what, "certificate": self._holder.certificate, **more}
        return dict(await link.call_json(Op.CERTIFY, asked))

    async def _ask(self, node: int, talk: Callable[[Link], Awaitable[_T]]) -> _T | None:
        address = self._map.nodes[node].address
        try:
            with trio.fail_after(TIMEOUT_S), plain_errors():
                async with connect_node(address, self._map.cluster, timeout_s=TIMEOUT_S) as link:
                    return await talk(link)
        except trio.TooSlowError:
            self.failures[node] = "no answer in time"
        except (SheepError, *MALFORMED) as error:
            self.failures[node] = str(error)
        return None


def answer(
    holder: KeyHolder, key: ClusterKey | None, revoked: Collection[str], asked: Mapping[str, Any]
) -> dict[str, str]:
    """Return the reply of a daemon that has `key`. Raises UsageError."""
    shared = holder.shared_with(str(asked.get("certificate")), revoked)
    reply = {"certificate": holder.certificate}
    if asked["cluster_key"] == "get":
        if key is None:
            raise UsageError("it lacks the key too")
        reply["wrapped"] = shared.wrap(key).decode()
        peer = read_certificate(str(asked["certificate"]).encode())
        log.info("gave the cluster key to %r (%s)", peer.name, peer.id)
    elif asked["cluster_key"] == "wrap":
        given = shared.unwrap(str(asked.get("wrapped")).encode(errors="replace"))
        if given is None:
            raise UsageError("this key was not wrapped by the owner of that certificate")
        reply["wrapped"] = holder.own.wrap(given).decode()
    return reply

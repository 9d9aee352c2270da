"""A daemon's side of `sheepfs.net.map_feed`: it pushes new maps, and answers requests for them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UsageError
from sheepfs.core.map_delta import deltas_since, digest_of, snapshot
from sheepfs.core.wire import MAX_PAYLOAD, REPLY, Header, MapRequest, Op
from storaged.net.client import Client

PAGE_BYTES = 1 << 20


class MapPushes:
    """Sends each new map to the clients that asked for it."""

    def __init__(self) -> None:
        self.is_leader: Callable[[], bool] = lambda: False
        self._last_digest = 0

    def send(self, clients: Iterable[Client], cluster_map: ClusterMap) -> None:
        """Push a map. If its deltas are unknown or long, an empty push makes clients ask."""
        deltas = deltas_since(cluster_map, self._last_digest) or b""
        if len(deltas) > PAGE_BYTES:
            deltas = b""
        self._last_digest = digest_of(cluster_map)
        is_leader = self.is_leader()
        for client in clients:
            if client.wants_deltas or (is_leader and client.follows_leader):
                client.connection.send(Op.MAP | REPLY, 0, deltas)
            elif client.wants_maps:
                client.connection.send(Op.MAP | REPLY, 0, _whole(cluster_map))


def answer_map_request(client: Client, header: Header, current: ClusterMap) -> None:
    """Reply to a MAP that is no hint. Raises UsageError."""
    if header.flags in (MapRequest.SUBSCRIBE, MapRequest.UNSUBSCRIBE):
        client.wants_deltas = header.flags == MapRequest.SUBSCRIBE
        client.reply(header, epoch=current.epoch)
    elif header.flags == MapRequest.CHANGES:
        _send_page(client, header, current)
    elif whole := _whole(current):
        client.reply(header, whole)
    else:
        raise UsageError("the cluster map does not fit into a frame: ask for its changes")


def _send_page(client: Client, header: Header, current: ClusterMap) -> None:
    # Later pages are of the same map, or a cluster that keeps changing would starve the client.
    served = client.paged_map if header.offset and client.paged_map else current
    lines = b""
    if header.epoch < served.epoch:
        lines = deltas_since(served, header.version) or snapshot(served)
    end = header.offset + PAGE_BYTES
    client.paged_map = served if end < len(lines) else None
    client.reply(header, lines[header.offset : end], epoch=served.epoch, span=len(lines))


def _whole(cluster_map: ClusterMap) -> bytes:
    return cluster_map.encoded if len(cluster_map.encoded) <= MAX_PAYLOAD else b""

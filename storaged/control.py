"""Operations that are not about objects: maps, reports, status."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, NotLeaderError, ProtocolError, UsageError
from sheepfs.core.node_status import Trouble, failing_disk, stalled_disk
from sheepfs.core.outliers import Observation
from sheepfs.core.wire import Buffer, Header, MapRequest, Op
from sheepfs.identity.roles import Role
from storaged.leader.leader import Leader
from storaged.monitoring.reports import MountReports
from storaged.net.map_serving import answer_map_request
from storaged.net.server import Client, Handler, json_object
from storaged.recovery.recovery import parse_joined
from storaged.replica.joining import JoinedGroup


class Control:
    """Handlers of the control operations."""

    def __init__(
        self,
        leader: Leader,
        current_map: Callable[[], ClusterMap],
        tell_epoch: Callable[[Client, Header, int], object],
        joined: Callable[[Client, Header, int, int, list[JoinedGroup]], object],
        resynced_groups: Callable[[], list[JoinedGroup]],
        status: Callable[[], dict[str, Any]],
        client: Callable[[dict[str, Any]], dict[str, Any]],
        observed: Callable[[Observation, bool], None] = lambda observation, relayed: None,
        keep_history: Callable[[object], None] = lambda report: None,
    ) -> None:
        """Take what the handlers need.

        Args:
            tell_epoch: replies to a client that announces a map of this epoch.
            joined: replies to a client that reports which groups a run of a node has resynced.
            resynced_groups: returns the groups that this node has resynced.
            client: answers a query about a client (KeyError, TypeError, ValueError).
            observed: takes a report about a suspected node, and whether another node relayed it.
            keep_history: takes a report of the history.
        """
        self._leader = leader
        self._current_map = current_map
        self._tell_epoch = tell_epoch
        self._hear_joined = joined
        self._resynced_groups = resynced_groups
        self._status = status
        self.mounts = MountReports()
        self._client = client
        self._observed = observed
        self._keep_history = keep_history
        self.stalled: dict[Client, list[str]] = {}
        self._failing: dict[Client, list[str]] = {}
        """A sentence for each VDI of a mount whose flushes fail."""
        self.handlers: dict[int, Handler] = {
            Op.PING: self._ping,
            Op.MAP: self._map,
            Op.REPORT: self._report,
            Op.JOINED: self._joined,
            Op.STATUS: self._tell_status,
        }

    def _ping(self, client: Client, header: Header, payload: Buffer) -> None:
        client.pinged = trio.current_time()
        client.reply(header, epoch=self._current_map().epoch)

    def _map(self, client: Client, header: Header, payload: Buffer) -> None:
        """Take a hint that there is a newer map, or reply with this node's map."""
        if header.flags == MapRequest.HINT:
            self._tell_epoch(client, header, header.epoch)
        elif payload:
            # Its content is not trusted: anybody could have forged it.
            self._tell_epoch(client, header, ClusterMap.decode(payload).epoch)
        else:
            answer_map_request(client, header, self._current_map())

    def _report(self, client: Client, header: Header, payload: Buffer) -> None:
        content = json_object(payload)
        if "stalled" in content:
            self.stalled[client] = _lines(content, "stalled")
            self._failing[client] = _lines(content, "failing")
        elif "traffic" in content:
            self.mounts.take(client, content["traffic"])
        elif "history" in content:
            self._keep_history(content["history"])
        elif "observation" in content:
            self._observed(_observation(client, content), bool(content.get("relayed")))
        elif "goes_on" in content:
            client.goes_on = True
        else:
            try:
                self._leader.report(int(content["node"]), int(content["incarnation"]))
            except MALFORMED as error:
                raise UsageError(f"a report names node and incarnation: {error}") from error
        client.reply(header)

    def _joined(self, client: Client, header: Header, payload: Buffer) -> None:
        """Reply with the groups that this node has resynced, or take another node's report."""
        if not payload:
            client.reply_json(header, self._resynced_groups())
            return
        content = json_object(payload)
        if not self._leader.is_leader:
            raise NotLeaderError("this node is not the leader")
        try:
            node, incarnation = int(content["node"]), int(content["incarnation"])
        except MALFORMED as error:
            raise UsageError(f"JOINED names node, incarnation and groups: {error}") from error
        self._hear_joined(client, header, node, incarnation, parse_joined(content.get("groups")))

    def _tell_status(self, client: Client, header: Header, payload: Buffer) -> None:
        if payload:
            try:
                answer = self._client(json_object(payload))
            except MALFORMED as error:
                raise UsageError(f"a status is asked of a client, or a disk: {error}") from error
            client.reply_json(header, answer)
            return
        client.reply(header, json.dumps(self._status()).encode())

    def troubles(self) -> list[Trouble]:
        """Return what connected mounts report of their VDIs."""
        stalled = map(stalled_disk, self.stalled_volumes())
        return [*stalled, *map(failing_disk, _of_connected(self._failing))]

    def stalled_volumes(self) -> list[str]:
        """Return the stalled VDIs that connected mounts report."""
        return _of_connected(self.stalled)


def _lines(content: dict[str, Any], key: str) -> list[str]:
    lines = content.get(key, [])
    if not isinstance(lines, list):
        raise UsageError(f"{key} is not a list")
    return [str(line)[:500] for line in lines[:100]]


def _of_connected(reports: dict[Client, list[str]]) -> list[str]:
    """Drop the reports of clients that have gone, and return the lines of the others."""
    for client in [client for client in reports if client.connection.closed]:
        del reports[client]
    return sorted({line for lines in reports.values() for line in lines})


def _observation(client: Client, content: dict[str, Any]) -> Observation:
    try:
        observation = Observation.decode(content["observation"])
    except ProtocolError as error:
        raise UsageError(str(error)) from error
    is_node = client.certificate is None or client.certificate.role is Role.NODE
    if observation.observer_node and not is_node:
        raise UsageError("only a storage daemon reports as a node")
    return observation

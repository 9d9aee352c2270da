"""What the commit lane may do in a node, and the accounts of what it has done.

Always holds:
- The lane takes only frames that would be carried out at once: no earlier change of their disk
  waits, and neither the scheduler nor the write throttle would delay anything for them.
- Each flush that the lane has taken gets one reply, from a run or from here.
Source: docs/internals/commit-lane.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from time import perf_counter_ns

from sheepfs.core.errors import SheepError
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Header, Op
from sheepfs.kernels.node_commits import NodeLease, Shared, StoreLease
from sheepfs.runtime.scheduler import Party
from storaged.net.client import Client
from storaged.replica.replica import Replica
from storaged.store.fast_path import Lender

_WRITE = int(Op.WRITE)
_FLUSH = Header._make([0] * len(Header._fields))._replace(op=Op.FLUSH)


class CommitLane:
    """The `node_commits.Side` of a node. `ReadLane` makes the runs.

    Attributes:
        lease: is set from a run's first write or flush until `go_on`.
    """

    def __init__(self, replica: Replica, lender: Lender) -> None:
        self._replica, self._lender = replica, lender
        self._tokens = replica.fences.tokens
        self._traffic = Traffic()
        """The node's, once a client has got a lease."""
        self.lease: StoreLease | None = None
        self.shared = Shared(self, lender.bell, replica.store.fast.has_room, [], [], [])
        lender.share_flushes(self.shared.flushes, self._answer_flushes)
        replica.pacer.scheduler.lane_flushes = self._pending_flushes

    def lease_node(self) -> NodeLease | None:
        """See `node_commits.Side`."""
        replica, gate = self._replica, self._replica.gate
        if replica.local.disk.is_finishing or (lease := self._lender.lend()) is None:
            return None
        self.lease = lease
        held, awaited = replica.requests.waiting, replica.comparing.awaited
        return NodeLease(gate.map.epoch, gate.serving, held, awaited, lease)

    def lease_writes(self, client: Client, vdi: int) -> tuple[int, int] | None:
        """See `node_commits.Side`."""
        if _WRITE not in client.handlers or vdi in client.unanswered_writes:
            return None
        if not (most_cost := client.queues.change_queue(vdi).unhindered_cost()):
            return None
        self._traffic = client.traffic
        return self._tokens[vdi] or 1, most_cost

    def settle(self, lease: StoreLease) -> int:
        """Keep the books of a run; return how many frames and flushes it has carried."""
        self._lender.take_back(lease)
        written, flushed, traffic = self.shared.written, self.shared.flushed, self._traffic
        costs: dict[tuple[Client, int], int] = {}
        for client, vdi, cost, writes, size_bytes, took_ns in written:
            traffic.write.add_many(writes, took_ns, size_bytes)
            costs[client, vdi] = costs.get((client, vdi), 0) + cost
        for (client, vdi), cost in costs.items():
            client.queues.change_queue(vdi).charge(cost)
        for took_ns in flushed:
            traffic.flush.add(took_ns, 0)
        carried = len(written) + len(flushed)
        written.clear()
        flushed.clear()
        return carried

    def go_on(self) -> None:
        """Start the work that a run has left. Its reads must be pinned by now (S5)."""
        self.lease = None
        if self._lender.go_on():
            self._replica.durability.append_soon()

    def _pending_flushes(self, least_age_ns: int) -> Iterator[tuple[int, Party]]:
        """See `Scheduler.lane_flushes`."""
        latest_ns = perf_counter_ns() - least_age_ns
        for _, _, _, _, began_ns, client, vdi in self.shared.flushes:
            if began_ns > latest_ns:
                return
            if not client.connection.closed:
                yield began_ns, client.queues.change_queue(vdi).party

    def _answer_flushes(self, durable: int, error: SheepError | None) -> None:
        flushes = self.shared.flushes
        while flushes and (error or flushes[0][0] <= durable):
            _, _, request, flags, began_ns, client, _ = flushes.pop(0)
            header = _FLUSH._replace(request=request, flags=flags)
            if error:
                self._replica.requests.fail(client, header, error)
            else:
                client.acknowledge_flush(header, began_ns)

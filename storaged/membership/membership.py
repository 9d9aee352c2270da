"""A node's membership: its id, the sign that it is alive, and the cluster map it follows.

Always holds:
- A node id belongs to one data directory (its uuid) for ever; ids are never reused.
- The incarnation is the id of the run's first lease: unique, and constant until the process ends. A
  process that loses its lease announces itself with a new lease and the *same* incarnation. If it
  was not voted out meanwhile it missed nothing, since every write waits for all members in the map
  (I7). If it was, the map says so, and the leader readmits it as `joining` only. So an etcd outage
  that outlasts the leases costs nothing.
- A run whose predecessor stopped cleanly says so (`ended/`) in the transaction that announces it.
  No acknowledged write is lost then, and the leader treats both runs as one.
- Listen first, then announce: an announced node that refuses connections is voted out.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import SheepError, UnreachableError, UsageError, WrongClusterError
from sheepfs.core.features import FEATURES
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction, Unchanged
from sheepfs.core.map_delta import record_delta
from sheepfs.core.records import AliveRecord, ClusterConfig, NodeRecord, NodeWish
from sheepfs.core.restore import COMPARE
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, LeaseGoneError, LeaseKeeper, Store
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transfer import refuse_half_done
from sheepfs.monitoring.logs import Complaint
from storaged.membership.settings import follow

log = logging.getLogger(__name__)

ALIVE_TTL_S = 5
WITHDRAW_S = 2.0
"""How long a clean stop waits for etcd; the lease ends by itself anyway."""


async def ensure_config(
    store: Store, keys: Keys, pg_count: int = 256, known: str = ""
) -> ClusterConfig:
    """Return the cluster's fixed facts; the first daemon of a cluster makes them.

    Args:
        pg_count: placement groups of each pool, if the cluster has yet to be made.
        known: the cluster that the data directory belongs to, if it is not new.

    Raises:
        UnreachableError: etcd does not answer; calling again is safe.
        WrongClusterError: the data directory's cluster is not in etcd (any more).
        UsageError: an import of the cluster is unfinished.
        ProtocolError: the config in etcd has a format that this version does not know.
    """
    while True:
        found = await store.get(keys.config)
        if found is not None:
            return ClusterConfig.decode(found.value)
        await refuse_half_done(store, keys)
        if known:
            raise WrongClusterError(
                f"this data directory belongs to cluster {known}, which is not in this etcd. Is"
                " this the right etcd and cluster name? If etcd's data was lost, first start all"
                " its hosts, and see docs/operation/runbooks/lost-etcd.md. Use sheepctl metadata"
                " import only if no member has the data"
            )
        config = ClusterConfig(uuid.uuid4().hex, pg_count, time.time())
        conditions = [Unchanged(keys.config, 0), Unchanged(keys.importing, 0)]
        created = Transaction(conditions, [Put(keys.config, config.encode())])
        if await store.commit(created) is not None:
            log.info("made cluster %s with %d placement groups a pool", config.cluster, pg_count)


async def register(store: Store, keys: Keys, store_uuid: str, node: int | None) -> int:
    """Return the node id of the data directory `store_uuid`; a new directory gets a new id.

    Args:
        node: the id that the data directory knows, None if it never got one.

    Raises:
        WrongClusterError: the id is another data directory's, or unknown to this cluster.
        UnreachableError: etcd does not answer; calling again is safe and wastes no id.
    """
    if node is not None:
        while (found := await store.get(keys.node(node))) is None:
            await _register_again(store, keys, NodeRecord(node, store_uuid, time.time()))
        if NodeRecord.decode(found.value).uuid != store_uuid:
            raise WrongClusterError(
                f"node {node} has another data directory; this one may be a copy of it"
            )
        return node
    counter, revision = keys.counter("node"), 0
    while True:
        # Idempotent: finds an earlier registration whose reply or local record was lost.
        found_counter, known, revision, _ = await store.read([counter], [keys.nodes], revision)
        for record in (NodeRecord.decode(kv.value) for kv in known):
            if record.uuid == store_uuid:
                return record.id
        last = found_counter[0] if found_counter else None
        new = COUNTERS["node"].checked((int(last.value) if last else 0) + 1)
        record = NodeRecord(new, store_uuid, time.time())
        conditions = [
            Unchanged(counter, last.mod_revision if last else 0),
            Unchanged(keys.node(new), 0),
        ]
        changes = [Put(counter, str(new).encode()), Put(keys.node(new), record.encode())]
        if await store.commit(Transaction(conditions, changes)) is not None:
            log.info("registered as node %d", new)
            return new


async def _register_again(store: Store, keys: Keys, record: NodeRecord) -> None:
    """Record a node that joined after the metadata was saved; a restore has skipped its id."""
    last, key = await store.get(keys.counter("node")), keys.node(record.id)
    if last is None or int(last.value) < record.id:
        raise WrongClusterError(
            f"this data directory is node {record.id}, which this cluster does not know. Keep it."
            f" The data in etcd may have been restored from an older backup. {COMPARE}"
        )
    await store.commit(Transaction([Unchanged(key, 0)], [Put(key, record.encode())]))


REMOVED = (
    "was removed from the cluster by an operator. It never comes back as this node: to use the"
    " drive again, start with an empty data directory"
)


async def refuse_removed(store: Store, keys: Keys, node: int) -> None:
    """Refuse to start a removed node, unless a placement group still needs its data.

    Raises:
        UsageError: it was removed.
        UnreachableError: etcd does not answer; calling again is safe.
    """
    found = await store.get(keys.wish(node))
    if found is None or not NodeWish.decode(found.value).removed:
        return
    current = await read_map(store, keys)
    if current is None or node not in current.map.nodes:
        raise UsageError(f"node {node} {REMOVED}")


class Announcer:
    """Keeps `alive/<node>` in etcd for as long as the daemon runs.

    Args:
        cluster: the cluster's unique id: etcd may come to hold another cluster of the same name.
        address: host:port at which others reach this daemon; it listens there already.
        zone: failure domain.
        weight: share of data relative to other nodes.
        ended: former runs of the node that lost nothing, and all of whose changes it has.
        device_class: of its drive.
        is_behind: its data directory has less than it acknowledged.
        is_weight_set: an operator has chosen the weight.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        cluster: str,
        node: int,
        address: str,
        zone: str,
        weight: float,
        ttl_s: int = ALIVE_TTL_S,
        ended: Iterable[int] = (),
        device_class: str = "",
        is_behind: bool = False,
        is_weight_set: bool = False,
    ) -> None:
        self.node = node
        self.incarnation = 0
        """Number of this run; 0 before the first lease."""
        self.address = address
        self.on_renewal: Callable[[], None] = lambda: None
        """Called whenever etcd has granted or renewed the lease."""
        self.claim: Callable[[], Awaitable[int]] | None = None
        """Returns the revision of the node's key once no other daemon that lives has it."""
        self._store = store
        self._cluster = cluster
        self._config = keys.config
        self._key = keys.alive_node(node)
        self._ended = [keys.ended_run(node, run) for run in ended]
        self._zone = zone
        self._device_class = device_class
        self._is_behind = is_behind
        self._features = FEATURES
        self._weight = weight
        self._is_weight_set = is_weight_set
        self._ttl_s = ttl_s
        self._keeper: LeaseKeeper | None = None
        self._again = trio.Event()
        self._withdrawn = trio.Event()
        self._fit = trio.Event()
        self._fit.set()

    @property
    def lease(self) -> int:
        """The lease that says that this daemon is alive; 0 while there is none."""
        keeper = self._keeper
        return 0 if keeper is None or keeper.lost.is_set() else keeper.lease

    @property
    def record(self) -> AliveRecord:
        """What is announced."""
        return AliveRecord(
            *(self.node, self.incarnation, self.address, self._zone, self._weight),
            device_class=self._device_class,
            features=self._features,
            is_behind=self._is_behind,
            is_weight_set=self._is_weight_set,
        )

    def change_weight(self, weight: float) -> None:
        """Announce another weight."""
        if weight != self._weight:
            self._weight = weight
            self._again.set()

    def change_behind(self, is_behind: bool) -> None:
        """Announce whether the node is behind."""
        self._is_behind = is_behind
        self._again.set()

    def change_features(self, features: str) -> None:
        """Announce other words as this node's features."""
        self._features = features
        self._again.set()

    async def change_address(self, address: str) -> None:
        """Announce another address, under a new lease: the leader's key names the old one, too."""
        self.address = address
        await self._revoke()

    async def run(self, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED) -> None:
        """Announce until `withdraw`; reports the incarnation once the first lease is granted."""
        while not self._withdrawn.is_set():
            keeper = LeaseKeeper(self._store, self._ttl_s)
            keeper.on_renewal = lambda: self.on_renewal()
            async with trio.open_nursery() as nursery:
                lease = await nursery.start(keeper.run)
                if self.incarnation:
                    await self._until_found()
                else:
                    self.incarnation = lease
                    task_status.started(lease)
                self._keeper = keeper
                nursery.start_soon(self._announce, lease)
                await keeper.lost.wait()
                nursery.cancel_scope.cancel()
            await self._fit.wait()

    async def _until_found(self) -> None:
        """Wait until etcd holds this cluster: the node must not join or lead another one.

        It keeps serving meanwhile: its clients can do without etcd, and this may be a mistake.
        """
        complaint = Complaint()
        while True:
            try:
                found = await self._store.get(self._config)
                if found and ClusterConfig.decode(found.value).cluster == self._cluster:
                    return
                if complaint.due():
                    log.error(
                        "etcd holds %s: this node stays out of it. Stop this daemon if it is not"
                        " needed any more; else bring the right etcd back",
                        "another cluster of this name" if found else "nothing of this cluster",
                    )
            except SheepError as error:
                if complaint.due():
                    log.warning("cannot announce this node, retrying: %s", error)
            await trio.sleep(RETRY_S)

    async def _announce(self, lease: int) -> None:
        """Put the record now and whenever it changes."""
        complaint = Complaint()
        while True:
            self._again = trio.Event()
            try:
                puts = [Put(self._key, self.record.encode(), lease)]
                # In the same transaction: without these keys, this would look like a crash.
                puts += [Put(key, b"", lease) for key in self._ended]
                conditions = [Unchanged(self._key, await self.claim())] if self.claim else []
                if await self._store.commit(Transaction(conditions, puts)) is None:
                    continue
            except LeaseGoneError:
                # The keeper finds out by itself within a third of the lease.
                await trio.sleep(RETRY_S)
            except NO_ANSWER as error:
                if complaint.due():
                    log.warning("cannot announce this node, retrying: %s", error)
                await trio.sleep(RETRY_S)
            else:
                await self._again.wait()

    async def step_aside(self) -> None:
        """Announce nothing until `come_back`: the leader acts at once, and others lead.

        The daemon returns as the same run, so data that only it has is not lost. Call this again
        until `lease` is 0, to revoke a lease that was just being granted.
        """
        if self._fit.is_set():
            self._fit = trio.Event()
        await self._revoke()

    def come_back(self) -> None:
        """Announce this daemon again."""
        self._fit.set()

    async def withdraw(self) -> None:
        """Say that this daemon stops, so that the leader acts at once; `run` returns."""
        self._withdrawn.set()
        self._fit.set()
        await self._revoke()

    async def _revoke(self) -> None:
        keeper = self._keeper
        if keeper is not None:
            with trio.move_on_after(WITHDRAW_S), suppress(UnreachableError):
                await keeper.revoke()


def refuse_older_map(found: int, known: int) -> None:
    """Raise WentBackError if the map in etcd is older than one that was known before it was read.

    A map is in etcd before any daemon uses it.
    """
    if found < known:
        raise WentBackError(
            f"the cluster map in etcd has epoch {found}, but this daemon already has epoch"
            f" {known}: etcd was restored from older data. {COMPARE}"
        )


class MapFollower:
    """Follows the cluster map: each epoch is published once, older ones never."""

    def __init__(
        self, store: Store, keys: Keys, cluster: str, on_map: Callable[[ClusterMap], None]
    ) -> None:
        self.map = ClusterMap(0, cluster)
        self._store = store
        self._keys = keys
        self._on_map = on_map
        self.on_other_timeline: Callable[[], None] = lambda: None
        """Called if etcd serves a timeline that lacks this map."""

    def take(self, cluster_map: ClusterMap) -> bool:
        """Take a map, wherever it came from; return whether it was newer."""
        if cluster_map.cluster != self.map.cluster:
            log.error("refused a cluster map of another cluster (%s)", cluster_map.cluster)
            return False
        if not cluster_map.may_follow(self.map):
            if not cluster_map.includes(self.map.timeline, self.map.epoch):
                self.on_other_timeline()
            return False
        if cluster_map.epoch <= self.map.epoch:
            return False
        if self.map.epoch and not cluster_map.memo.deltas:
            record_delta(self.map, cluster_map)  # It came whole, but is passed on as a delta.
        self.map = cluster_map
        self._on_map(cluster_map)
        return True

    async def run(self) -> None:
        """Follow `map` in etcd until cancelled."""
        await follow(self._store, self._keys.map, self.refresh)

    async def refresh(self) -> None:
        """Read the map now.

        Raises:
            UnreachableError: etcd does not answer, or went back to an older map.
            ProtocolError: the map is of a format that this version does not know.
        """
        known = self.map
        if found := await read_map(self._store, self._keys, known):
            refuse_older_map(found.map.epoch, known.epoch)
            self.take(found.map)

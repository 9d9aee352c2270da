"""What the procedures for drives need besides a `FakeMachine`: a leader, a key, and quick waits."""

from math import inf

import trio
import trio.testing

from fakes.machine import FakeMachine
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeWish
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.roles import Role
from sheepfs.metadata.catalog import Catalog

UNIT = "sheepfs-storaged@disk1.service"
_RUN = trio.run


class StorageHost(FakeMachine):
    """A member of the cluster `test`, with one enabled daemon.

    Attributes:
        certificate: the directory of the identity that its clients of etcd have, if any.
    """

    def __init__(self, root, server, name):
        super().__init__(root, server, name=name)
        self.install().write(self.settings_file, "SHEEPFS_CLUSTER=test\n")
        self.place, self.certificate = self.first_place, None
        self.link = self.write(self.local_units / "a.wants" / UNIT, "")

    def put(self, key, value):
        self.server.commit(Transaction([], [Put(key, value)]))

    def open_etcd(self, endpoints, identity):
        store = _LedEtcd(self.server)
        store.host, store.identity = self, self.certificate
        return store

    def before_commit(self):
        """Override it to keep a change from etcd."""

    def lead(self, wish):
        """Override it to do what the leader does when a node's desired state is written."""


class _LedEtcd(FakeEtcd):
    async def commit(self, txn, *patience, **more):
        self.host.before_commit()
        revision = await super().commit(txn, *patience, **more)
        for change in txn.changes if revision else ():
            if isinstance(change, Put) and change.key.startswith(KEYS.wishes):
                self.host.lead(NodeWish.decode(change.value))
        return revision


def give_cluster_key(server, directory):
    """Give a cluster a key, and return it. The directory gets a certificate that may read it."""
    Authority.create("test").issue(new_id(Role.NODE), "host", directory, 1)
    store, key = FakeEtcd(server), ClusterKey(bytes(32))
    store.identity = directory
    trio.run(Catalog(store, KEYS).secrets.install, key)
    return key


def run_without_waiting(function, *arguments):
    """Like `trio.run`, on a clock that skips each wait. sheepctl's `main` takes no clock."""
    clock = trio.testing.MockClock(autojump_threshold=0)
    return _RUN(function, *arguments, clock=clock, instruments=[_StopForThreads(clock)])


class _StopForThreads(trio.abc.Instrument):
    """Trio takes a wait for a thread for idleness, and would let every timeout expire meanwhile."""

    def __init__(self, clock):
        self._clock = clock

    def after_task_step(self, task):
        self._clock.autojump_threshold = inf if trio.testing.active_thread_count() else 0

"""What is in quarantine goes once the cluster can do without it, and never the only copy."""

from __future__ import annotations

import errno
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from fakes.memory_etcd import FakeServer
from fakes.static_cluster import StaticCluster, StaticNode, static_cluster
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import data_object, make_layer, map_object
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import LayerRecord, QuarantineRecord
from sheepfs.metadata.catalog import Catalog
from storaged.cold.shard_server import ShardServer
from storaged.membership.settings import Setting
from storaged.space.ages import Ages
from storaged.space.leftovers import Leftovers
from storaged.space.live import Family, Indexes, References
from storaged.space.pinned_copies import PinnedCopies
from storaged.space.quarantine import LOOK_EVERY_S, Quarantine
from storaged.store import directory

KEYS = Keys("x")
SETTING = KEYS.setting("quarantine")
LAYER = make_layer(2, 2, 2)
LOST = make_layer(9, 3, 2)
"""Alone in a family whose map nobody can read."""
OID = data_object(LAYER, 0)
UNNAMED = References(Family({LAYER}, {LAYER}, {LAYER}), {})
NAMED = References(Family({LAYER}, {LAYER}, {LAYER}), {LAYER: Indexes({0: 1})})


def put(node: StaticNode, version: int) -> None:
    node.probe.write(OID, 0, bytes([version]) * 4096, version, create=True)


class Families:
    """What the maps name, as the test says."""

    def __init__(self, named: References) -> None:
        self.named = named

    async def read(self, family: int) -> References:
        if family == LOST:
            raise UnreachableError("the only node that has its map is gone")
        return self.named


class Aside:
    """Node 1 of two, which has put version 5 of an object aside."""

    def __init__(self, cluster: StaticCluster, named: References, keep_s: float) -> None:
        self.node, self.other = cluster.nodes[1], cluster.nodes[2]
        put(self.node, 5)
        self.node.store.quarantine(OID)
        self.named = named
        self.etcd = FakeServer()
        birth = Put(KEYS.layer(LAYER), LayerRecord(7, LAYER).encode())
        self.etcd.commit(Transaction([], [birth]))
        self.keep_s = keep_s
        self.is_restored = False
        self.start()

    def start(self) -> None:
        """Begin anew, as after a restart of the daemon."""
        store = self.etcd.client()
        self.quarantine = Quarantine(
            self.node.replica,
            Catalog(store, KEYS),
            Families(self.named),  # type: ignore[arg-type]
            Leftovers(self.node.replica),
            Setting(store, SETTING, QuarantineRecord(self.keep_s)),
            self._check_etcd,
            ShardServer(self.node.replica).store.dropped,
            PinnedCopies(self.node.directory),
        )

    async def _check_etcd(self) -> None:
        if self.is_restored:
            raise UnreachableError("etcd was restored from older data")

    async def is_kept(self) -> bool:
        """Look, and tell whether the object is still there."""
        await self.quarantine.look()
        left = len(await self.node.replica.store.quarantined())
        assert self.node.store.usage().quarantined == left
        return bool(left)


@asynccontextmanager
async def aside(path: Path, named: References, keep_s: float = 0) -> AsyncIterator[Aside]:
    async with static_cluster(path, nodes=2, copies=2) as (cluster, _):
        with trio.fail_after(60):
            while not cluster.nodes[1].router.links:
                await trio.sleep(0.005)
        yield Aside(cluster, named, keep_s)


async def test_what_no_map_names_goes(tmp_path: Path) -> None:
    async with aside(tmp_path, UNNAMED) as found:
        assert not await found.is_kept()


async def test_what_a_map_names_and_a_member_lacks_may_be_the_only_copy(tmp_path: Path) -> None:
    async with aside(tmp_path, NAMED) as found:
        assert await found.is_kept()
        put(found.node, 6)
        put(found.other, 4)
        found.start()
        assert await found.is_kept()
        # The cluster is not asked again at once.
        put(found.other, 6)
        assert await found.is_kept()
        found.start()
        assert not await found.is_kept()


async def test_of_a_layer_that_is_being_made_everything_stays(tmp_path: Path) -> None:
    async with aside(tmp_path, References(Family({LAYER}, set(), set(), {LAYER}), {})) as found:
        assert await found.is_kept()


async def test_a_layer_that_is_forgotten_had_been_removed_everywhere(tmp_path: Path) -> None:
    async with aside(tmp_path, NAMED) as found:
        found.etcd.commit(Transaction([], [Delete(KEYS.layer(LAYER))]))
        assert not await found.is_kept()


async def test_a_family_whose_map_cannot_be_read_keeps_nothing_of_others(tmp_path: Path) -> None:
    async with aside(tmp_path, UNNAMED) as found:
        oid, store = data_object(LOST, 0), found.node.store
        found.node.probe.write(oid, 0, b"a", 5, create=True)
        store.quarantine(oid)
        birth = Put(KEYS.layer(LOST), LayerRecord(8, LOST).encode())
        found.etcd.commit(Transaction([], [birth]))
        assert await found.is_kept()
        assert [item.oid for item in await found.node.replica.store.quarantined()] == [oid]


async def test_an_etcd_that_knows_too_little_removes_nothing(tmp_path: Path) -> None:
    async with aside(tmp_path, UNNAMED) as found:
        found.is_restored = True
        with pytest.raises(UnreachableError):
            await found.quarantine.look()
        assert found.node.store.usage().quarantined == 1


async def test_everything_stays_for_its_time_across_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = trio.current_time()
    async with aside(tmp_path, UNNAMED, keep_s=3000) as found:
        monkeypatch.setattr(trio, "current_time", lambda: now)
        for _ in range(4):
            found.start()
            assert await found.is_kept()
            now += 700
            assert await found.is_kept()
        found.start()
        assert await found.is_kept()
        now += 300
        assert not await found.is_kept()


@pytest.mark.parametrize("looks", [1, 3, 10])
async def test_the_time_passes_although_the_node_keeps_restarting(tmp_path, monkeypatch, looks):
    began = now = trio.current_time()
    async with aside(tmp_path, UNNAMED, keep_s=3600) as found:
        monkeypatch.setattr(trio, "current_time", lambda: now)
        for look in itertools.count():
            if look % looks == 0:
                found.start()
            now += LOOK_EVERY_S
            if not await found.is_kept():
                break
            assert now - began < 2 * 3600
        assert now - began >= 3600


def test_a_map_object_is_named_by_a_record() -> None:
    oid = map_object(LAYER, 0)
    assert References(Family({LAYER}, set(), {LAYER}), {}).may_name(oid)
    assert References(Family({LAYER}, {LAYER}, set()), {}).may_name(oid)
    assert not References(Family({LAYER}, set(), set()), {LAYER: Indexes({0: 1})}).may_name(oid)


def test_ages_count_only_what_was_watched() -> None:
    ages = Ages()
    ages.look({"a"}, 100, {"a": "30", "b": "5"})
    ages.look({"a", "c"}, 110, {"a": "nonsense"})
    assert ages.encoded() == {"a": "40", "c": "0"}
    ages.look({"c"}, 111, {})
    ages.look({"a", "c"}, 112, {})
    assert ages.encoded() == {"a": "0", "c": "2"}


async def test_a_drive_that_is_too_full_to_save_the_ages_still_frees_room(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    now = trio.current_time()
    async with aside(tmp_path, UNNAMED, keep_s=7200) as found:
        monkeypatch.setattr(trio, "current_time", lambda: now)
        assert await found.is_kept()
        now += 3600
        assert await found.is_kept()
        monkeypatch.setattr(directory, "replace_file", refuse)
        found.keep_s = 3600
        found.start()
        now += LOOK_EVERY_S
        assert not await found.is_kept()


async def test_a_longer_time_holds_although_the_node_has_not_read_it_yet(tmp_path):
    async with aside(tmp_path, UNNAMED) as found:
        found.etcd.commit(Transaction([], [Put(SETTING, QuarantineRecord(3600).encode())]))
        assert await found.is_kept()

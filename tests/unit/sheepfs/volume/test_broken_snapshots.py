"""A snapshot does not come to its end, and later the holder's process dies."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import LAYER, VDI, StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import MAP_ENTRIES_PER_BLOCK, OBJECT_SIZE
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.volume.vdimap import VdiMap
from storaged.space.live import Family, Indexes, orders
from storaged.space.removal import Removal
from unit.sheepfs.volume.faults import give_up_snapshot


async def reclaim(cluster: StaticCluster, mount: StaticMount) -> None:
    """Do what the leader does, going by the record and the map that are stored now."""
    record = mount.etcd.record
    stored = VdiMap(record.map, record.maps, ObjectReader(mount.router, VDI))
    await stored.load_all()
    live: dict[int, Indexes] = {}
    for index, layer in stored.named():
        page, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
        live.setdefault(layer, Indexes()).add(page, 1 << entry)
    opened = {record.layer, record.next} - {0}
    family = Family({LAYER, *opened}, opened, {record.map}, set())
    for order in orders(family, live):
        for node in cluster.nodes.values():
            await Removal(node.replica).remove(order)


async def test_what_was_written_after_a_snapshot_was_given_up_is_there(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former = StaticMount(cluster, etcd)
        await former.start()
        await former.write(0, b"a" * 4096)
        await former.flush()
        await give_up_snapshot(former)
        # Only this process, and its journal, know that there is another object.
        await former.write(3 * OBJECT_SIZE, b"b" * 4096)
        await former.end()
        mount = StaticMount(cluster, etcd, former)
        await mount.start()
        await mount.volume.attach()
        await reclaim(cluster, mount)
        assert await mount.read(3 * OBJECT_SIZE, 4096) == b"b" * 4096
        await wait_until(lambda: not etcd.record.next)
        assert etcd.record.layer == mount.held.open_layer != LAYER
        await reclaim(cluster, mount)
        await mount.write(3 * OBJECT_SIZE + 4096, b"c" * 4096)
        await mount.snapshot()
        await reclaim(cluster, mount)
        assert await mount.read(3 * OBJECT_SIZE, 8192) == b"b" * 4096 + b"c" * 4096
        assert await mount.read(0, 4096) == b"a" * 4096


async def test_a_layer_that_a_broken_snapshot_left_open_is_frozen_as_soon_as_etcd_takes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sheepfs.volume.attached.RETRY_S", 0.01)
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former = StaticMount(cluster, etcd)
        await former.start()
        await former.write(0, b"a" * 4096)
        await give_up_snapshot(former)
        await former.end()
        mount = StaticMount(cluster, etcd, former)
        freeze, tries = mount.freeze_former, 0

        async def freeze_at_last(*arguments: object) -> None:
            nonlocal tries
            tries += 1
            if tries < 3:
                raise SheepError("etcd does not answer")
            await freeze(*arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(mount, "freeze_former", freeze_at_last)
        await mount.start()
        await mount.volume.attach()
        await wait_until(lambda: not etcd.record.next)
        await trio.sleep(0.05)
        assert tries == 3

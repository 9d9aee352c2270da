"""The cluster map in etcd: whole, or as checkpoint and deltas."""

import json
import random
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from fakes.changing_maps import changed, large_map, one_word_changed
from fakes.memory_etcd import FakeEtcd, FakeServer
from sheepfs.core import map_log
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.metadata_export import EPOCH_GAP, Export
from sheepfs.metadata import transfer
from sheepfs.metadata.restored import numbers_of
from sheepfs.metadata.stored_map import read_map, resolve, write_map
from sheepfs.recovery import procedure
from sheepfs.recovery.hold import release
from storaged.membership.membership import ensure_config

KEYS = Keys("test")


class Metered(FakeEtcd):
    moved = 0
    commits_left = -1

    async def read(self, keys, prefixes, after, known=None):
        reading = await super().read(keys, prefixes, after, known)
        self.moved += sum(len(kv.value) for kv in reading.found if kv is not known)
        return reading

    async def commit(self, txn):
        if not self.commits_left:
            raise UnreachableError("the writer dies")
        self.commits_left -= 1
        self.moved += sum(len(each.value) for each in txn.changes if isinstance(each, Put))
        return await super().commit(txn)


@pytest.fixture
def tiny(monkeypatch):
    limits = {"MAX_WHOLE_ROWS": 20, "PART_BYTES": 150, "MAX_DELTA_BYTES": 950}
    for name, value in limits.items():
        monkeypatch.setattr(map_log, name, value)


async def write(store, new):
    assert await write_map(store, KEYS, await read_map(store, KEYS), new)
    return new


async def read_anew(server):
    return (await read_map(server.client(), KEYS)).map


def has_no_garbage(server):
    head = map_log.Head.parse(server.keys[KEYS.map].value)
    there = {key.removeprefix(KEYS.root) for key in server.keys if map_log.LOG in key}
    return there == (head.all_keys() if head else set())


@pytest.mark.parametrize("seed", range(5))
async def test_readers_at_any_distance_get_what_was_written(tiny, seed):
    chance, server = random.Random(seed), FakeServer()
    clients = [server.client() for _ in range(5)]
    current = await write(clients[0], large_map(6, 32))
    for _ in range(60):
        current = await write(chance.choice(clients[:2]), changed(current, chance))
        assert (await read_map(chance.choice(clients), KEYS)).map == current
        assert has_no_garbage(server)


async def test_writes_and_reads_follow_the_size_of_the_change():
    server = FakeServer()
    writer, reader = Metered(server), Metered(server)
    current = await write(writer, large_map(100, 4096))
    await read_map(reader, KEYS)
    writer.moved = reader.moved = 0
    for _ in range(500):
        current = await write(writer, one_word_changed(current))
        for _ in range(2):
            assert (await read_map(reader, KEYS)).map.epoch == current.epoch
    assert map_log.Head.parse(server.keys[KEYS.map].value).oldest > 1
    assert reader.moved < writer.moved < 500 * 1000
    assert await read_anew(server) == current


@pytest.mark.parametrize("groups", [256, 4096])
async def test_older_programs_read_the_map_until_they_are_shut_out(fake_etcd, groups):
    current = await write(fake_etcd, replace(large_map(3, groups), requires=frozenset()))
    assert ClusterMap.decode((await fake_etcd.get(KEYS.map)).value) == current


@pytest.mark.parametrize("commits", [1, 2])
async def test_a_writer_that_dies_in_a_checkpoint_harms_nothing(tiny, commits):
    writer = Metered()
    old, new = await write(writer, large_map(9, 128)), large_map(9, 128, seed=1).with_changes()
    writer.commits_left = commits
    with pytest.raises(UnreachableError):
        await write(writer, new)
    assert await read_anew(writer.server) == old
    await write(writer.server.client(), new)
    assert await read_anew(writer.server) == new
    assert has_no_garbage(writer.server)


async def test_two_writers_never_mix_their_checkpoints(tiny, fake_etcd):
    winners = [await write(fake_etcd, large_map(9, 128))]
    old = await read_map(fake_etcd, KEYS)

    async def attempt(new):
        if await write_map(fake_etcd.server.client(), KEYS, old, new):
            winners.append(new)

    async with trio.open_nursery() as nursery:
        for seed in 1, 2:
            nursery.start_soon(attempt, large_map(9, 128, seed=seed).with_changes())
    assert await read_anew(fake_etcd.server) == winners[-1]


async def test_a_replaced_checkpoint_is_no_damage_but_a_missing_key_is(tiny, fake_etcd):
    server = fake_etcd.server
    await write(fake_etcd, large_map(9, 128))
    outdated = server.keys[KEYS.map]
    current = await write(fake_etcd, large_map(9, 128, seed=1).with_changes())
    assert await resolve(server.client(), KEYS, outdated) is None
    await write(fake_etcd, one_word_changed(current))
    for key in [key for key in server.keys if map_log.LOG in key]:
        lost = server.keys.pop(key)
        with pytest.raises(ProtocolError):
            await read_anew(server)
        server.keys[key] = lost


async def test_a_large_map_is_exported_whole_imported_and_accepted(tiny, fake_etcd):
    config = await ensure_config(fake_etcd, KEYS)
    current = await write(fake_etcd, large_map(9, 128, config.cluster))
    current = await write(fake_etcd, one_word_changed(current))
    export = Export.decode((await transfer.export_metadata(fake_etcd, KEYS, 0.0)).encode())
    assert export.keys.keys() == {"config", "map"}
    assert ClusterMap.decode(export.keys["map"]) == current
    await procedure.import_metadata(other := FakeEtcd(), KEYS, export, 0.0, lambda size: None)
    await procedure.accept(fake_etcd, await procedure.propose_acceptance(fake_etcd, KEYS, 0.0))
    for store in fake_etcd, other:
        assert map_log.Head.parse(store.server.keys[KEYS.map].value)
        assert (await numbers_of(store, KEYS)).epoch == 2 + EPOCH_GAP
        assert await release(store, KEYS)
        found = await read_anew(store.server)
        assert [timeline.fork_epoch for timeline in found.chain] == [2]
        assert found == replace(current, epoch=3 + EPOCH_GAP, chain=found.chain)
        assert has_no_garbage(store.server)


async def test_format_3_is_read(fake_etcd):
    stored = json.loads(Path(__file__).with_name("map_format_3.json").read_text())
    puts = [Put(KEYS.root + key, value.encode("latin-1")) for key, value in stored.items()]
    await fake_etcd.commit(Transaction([], puts))
    assert await read_anew(fake_etcd.server) == one_word_changed(large_map(3, 4))

"""Timelines in etcd: their format, who follows them, and which copy of the metadata is newest."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.mount_origin import keep_timeline
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.metadata_export import Export, imported
from sheepfs.core.records import ClusterConfig, FencingRecord, VdiRecord
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.core.timeline import Past, Term, Verdict, parse_chain, seen_from
from sheepfs.metadata.history import WentBackError
from sheepfs.net.router import Router
from sheepfs.recovery import admission, sources
from sheepfs.recovery.admission import Arrival, DivergedRecord
from sheepfs.recovery.procedure import import_metadata
from sheepfs.recovery.sources import Copy
from sheepfs.runtime.journal import HELD, Journal
from storaged.store import superblock

CLUSTER, KEYS = "c" * 32, Keys("test")
FORMAT_1 = json.loads((Path(__file__).parents[1] / "core/timelines_format_1.json").read_text())


def changed(copy, disk="", epochs=0, **fields):
    """Return a later copy of the same etcd. Its host's clock runs backwards."""
    found = replace(copy.map, epoch=copy.map.epoch + epochs, **fields)
    keys = {**copy.export.keys, "map": found.encoded}
    if disk:
        keys[f"vdis/{disk}.raw"] = VdiRecord(2, 1, 3, 1027, 1027, 1027).encode()
    revision = copy.export.revision + 1
    return Copy(replace(copy.export, keys=keys, revision=revision, created=1e9 - revision))


def recovered(copy, timeline="one"):
    keys = imported(copy.export, timeline)
    return changed(Copy(replace(copy.export, keys=keys, revision=1)), epochs=1)


def drive_of(copy):
    past = Past(copy.map.chain, copy.map.epoch, copy.map.epoch)
    return Arrival(1, past, HighestSeen(past.epoch), EtcdMemory(), copy.map)


OLD = changed(
    Copy(Export(CLUSTER, "test", 0, 5, {"config": ClusterConfig(CLUSTER).encode()})), "a", 7
)
NEW = changed(OLD, "b")
RESTORED = recovered(OLD)


def test_format_1_stays():
    chain = parse_chain(FORMAT_1)
    assert (chain[0].fork_epoch, chain[0].first.layer, chain[0].origin.position) == (7, 65540, 48)
    found, block = ClusterMap(1, CLUSTER, chain=chain), superblock.Superblock("c", "u", chain=chain)
    for encoded in found.encoded, superblock._encode(block):
        assert json.loads(encoded)["timelines"] == FORMAT_1
    assert ClusterMap.decode(found.encoded) == found
    assert superblock._decode(superblock._encode(block)) == block
    with pytest.raises(ProtocolError, match="format 2"):
        ClusterMap.decode(found.encoded.replace(b'"timelines":[1', b'"timelines":[2'))


def test_only_different_leaders_of_one_epoch_are_a_fork():
    terms = tuple(Term(epoch, leader=epoch, token=10 * epoch, layer=epoch) for epoch in (1, 4, 8))
    now = ClusterMap(9, CLUSTER, terms=terms[1:])
    assert json.loads(now.encoded)["terms"] == [[4, 4, 40, 4], [8, 8, 80, 8]]
    assert ClusterMap.decode(now.encoded) == now
    for epoch in range(1, 12):
        drive = Past((), epoch, epoch, tuple(term for term in terms if term.epoch <= epoch))
        assert seen_from(drive, now.past) == drive
    stale = Past((), 7, 7, (*terms[:2], Term(6, leader=99, token=55, layer=5)))
    for one, other in (stale, now.past), (now.past, stale):
        (side,) = seen_from(one, other).chain
        assert (side.fork_epoch, side.first.layer) == (5, 5)


async def test_a_drive_without_its_map_makes_no_other_look_forked(autojump_clock):
    etcd, old = FakeEtcd(), changed(OLD, terms=(Term(1, leader=1),))
    later = changed(old, epochs=5, terms=(Term(1, leader=1), Term(10, leader=2)))
    await import_metadata(etcd, KEYS, old.export, 0.0, lambda _: None)
    drive = drive_of(later)
    for each in drive._replace(saved=None), drive._replace(past=later.map.past):
        assert (await admission.check_in(etcd, KEYS, each))[0] is Verdict.EXTENDS


def test_the_newest_copy_is_chosen_or_the_operator_is_asked():
    assert sources.newest([NEW, OLD]) == [NEW]
    assert sources.newest([OLD, RESTORED]) == [RESTORED]
    assert sources.newest([NEW, changed(RESTORED, "found-1a")]) == [NEW]
    used, released = changed(RESTORED, "c"), changed(RESTORED, restore=None)
    assert sources.newest([OLD, used]) == [used]
    assert sources.newest([NEW, used]) == [used, NEW]
    assert sources.newest([NEW, released]) == [released]


def test_the_drives_say_which_side_is_restored():
    sides = changed(NEW, epochs=1), changed(RESTORED, "c", restore=None)
    for side in sides:
        assert sources.newest(sides, [drive_of(side).past]) == [side]


async def test_a_copy_from_after_the_fork_keeps_no_drive_out(autojump_clock):
    etcd, drive, ran_on = FakeEtcd(), drive_of(RESTORED), changed(NEW, epochs=1)
    export = sources.for_drives(ran_on, [drive.past])
    await import_metadata(etcd, KEYS, export, 0.0, lambda _: None)
    assert (await admission.check_in(etcd, KEYS, drive))[0] is Verdict.EXTENDS
    assert await etcd.get(KEYS.vdi("b.raw"))
    with pytest.raises(UsageError, match="a host of its own side"):
        sources.for_drives(RESTORED, [drive_of(ran_on).past])


async def test_a_copy_of_another_side_is_newer_if_that_began_with_more(autojump_clock):
    etcd, other = FakeEtcd(), recovered(NEW, "two")
    await sources.report_newer(etcd, KEYS, other.map, "host1", [changed(RESTORED, "c")])
    assert not await sources.newer_copies(etcd, KEYS, other.map)
    await sources.report_newer(etcd, KEYS, RESTORED.map, "host2", [other])
    assert await sources.newer_copies(etcd, KEYS, RESTORED.map)


async def test_a_newer_copy_is_reported_until_it_is_dismissed(autojump_clock):
    etcd = FakeEtcd()

    async def report(*copies):
        await sources.report_newer(etcd, KEYS, RESTORED.map, "host2", copies)
        return await sources.newer_copies(etcd, KEYS, RESTORED.map)

    assert not await report(OLD, changed(OLD), changed(RESTORED, "c"))
    (found,) = await report(OLD, NEW)
    assert found.copy == NEW.id
    await sources.dismiss(etcd, KEYS, [found])
    assert not await report(NEW)


@pytest.mark.parametrize("has_issued_a_layer", [False, True])
async def test_a_repeated_restore_reuses_no_layer_id(autojump_clock, has_issued_a_layer):
    etcd, counter = FakeEtcd(), KEYS.counter("layer")
    await import_metadata(etcd, KEYS, OLD.export, 0.0, lambda _: None)
    first = int((await etcd.get(counter)).value)
    if has_issued_a_layer:
        await etcd.commit(Transaction([], [Put(counter, b"%d" % (first + 1))]))
    verdict, chain, _ = await admission.check_in(etcd, KEYS, drive_of(RESTORED))
    if has_issued_a_layer:
        assert verdict is Verdict.DIVERGED
    else:
        assert (verdict, chain[0].id) == (Verdict.EXTENDS, "one")
        assert int((await etcd.get(counter)).value) >= 2 * first


async def test_a_decision_does_not_cover_later_writes_or_recoveries(autojump_clock):
    etcd = FakeEtcd()
    await admission.give_up(etcd, KEYS, DivergedRecord(1, "one", RESTORED.map.epoch))
    assert await admission.is_given_up(etcd, KEYS, drive_of(RESTORED))
    for other in changed(RESTORED, epochs=1), recovered(OLD, "two"):
        assert not await admission.is_given_up(etcd, KEYS, drive_of(other))
    await etcd.commit(Transaction([], [Put(KEYS.fencing, FencingRecord(timeline="x").encode())]))
    assert not await admission.is_given_up(etcd, KEYS, drive_of(RESTORED))


@pytest.mark.parametrize("lost_writes", [0, 1])
async def test_a_program_follows_only_a_timeline_that_has_all_it_saw(autojump_clock, lost_writes):
    etcd = FakeEtcd()
    etcd.trust(KEYS.fencing)
    etcd.stay_on("")
    seen = await etcd.commit(Transaction([], [Put(KEYS.config, b"")]))
    own_side = etcd.server.save()
    fencing = FencingRecord(1 << 40, 1, "one", "", seen - lost_writes)
    etcd.server.commit(Transaction([], [Put(KEYS.fencing, fencing.encode())]))
    if lost_writes:
        with pytest.raises(WentBackError, match="is on timeline one"):
            await etcd.get(KEYS.config)
        etcd.server.restore(own_side)
    assert await etcd.get(KEYS.config)


async def test_a_mount_carries_no_open_disk_to_another_timeline():
    journal, router = Journal(), Router(CLUSTER, None)
    ran_on = changed(OLD, epochs=1).map
    keep_timeline(journal, router, ran_on)
    for found in ran_on, RESTORED.map:
        router.take_map(found)
    assert router.map is ran_on
    keep_timeline(journal, router, RESTORED.map)
    journal.change({HELD: {"2": {}}})
    with pytest.raises(UsageError, match="files open on the original timeline"):
        keep_timeline(journal, router, RESTORED.map)

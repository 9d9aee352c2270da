"""A mount's commit lane does what the ordinary path does, and never answers a flush too early."""

import os
import time
from contextlib import suppress
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from e2e.soak import in_soak
from sheepfs import kernels
from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.kernels import mount_commits, mount_lane
from sheepfs.mount import commit_lane, protocol
from sheepfs.replication import sending
from sheepfs.runtime import scheduler
from sheepfs.runtime.write_cache import WriteCache
from sheepfs.volume import cacheable
from sheepfs.volume.write_gate import GateState
from unit.sheepfs.kernels.commit_rig import FH, OBJECTS, SIZE, CommitRig
from unit.sheepfs.kernels.lane_rigs import LAYER
from unit.sheepfs.mount.tapped import request

BLOCK = b"x" * BLOCK_SIZE


@pytest.fixture
def new_rig(monkeypatch, autojump_clock):
    def make(form, is_sealed=False):
        monkeypatch.setattr("sheepfs.net.link._numbers", count(1))
        forms = {"C": kernels.compiled("mount_lane"), "twin": mount_lane, "ordinary": None}
        return CommitRig(forms[form], is_sealed)

    monkeypatch.setattr("sheepfs.runtime.turns.TURN_S", 1000)
    return make


@pytest.fixture(params=["C", "twin"])
async def rig(request, new_rig):
    with new_rig(request.param) as made:
        yield made


def plain_write(rng):
    offset = rng.randrange(OBJECTS) * OBJECT_SIZE + rng.randrange(1000) * BLOCK_SIZE
    return offset, rng.randbytes(8) * 512 * rng.choice([1, 1, 2, 9])


def test_the_kernel_has_the_limits_of_the_ordinary_path():
    ours = mount_commits.LARGEST, mount_commits.BATCH_BYTES, mount_commits.REQUEST_COST
    assert ours == (cacheable.LARGEST, sending.BATCH_BYTES, scheduler.REQUEST_COST)


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_all_three_paths_send_the_same_frames_and_keep_the_same_records(new_rig, is_sealed):
    results = []
    for form in "C", "twin", "ordinary":
        rng, records = Random(1), []
        with new_rig(form, is_sealed) as rig:
            for _ in range(15):
                for _ in range(rng.randint(1, 4)):
                    rig.write(*plain_write(rng))
                    records.append(rig.records())
                unique = rig.flush()
                if form == "ordinary":
                    rig.held.write_back.flush(lambda code: None)
                rig.accept_all()
                assert form == "ordinary" or rig.answered == list(range(1, unique + 1))
                records.append(rig.records())
            results.append((records, [node.received for node in rig.nodes], bytes(rig.memory)))
    assert results[0] == results[1] == results[2]


async def test_a_flush_waits_for_every_member_of_each_unflushed_group(rig):
    rig.write(0, BLOCK)
    rig.replicator.sender.send_gathered()
    rig.accept_all()
    unique = rig.write(OBJECT_SIZE, BLOCK, os.O_DSYNC)
    for node in reversed(rig.nodes):
        assert unique not in rig.answered
        node.accept()
        rig.run()
    assert rig.log[-1] == protocol.encode_written(unique, BLOCK_SIZE)
    assert (rig.node.traffic.write.count, rig.node.traffic.flush.count) == (2, 0)
    rig.node.holder.note_flushed.assert_called_once_with(2)


def first_state(rig):
    return rig.replicator.objects[data_object(LAYER, 0)]


def a_write_that_is_sent_again(rig):
    rig.replicator.sender.park(*rig.replicator.sender.under_way)
    rig.replicator.sender.send_parked()


def a_later_write(rig):
    rig.write(0, BLOCK)
    rig.replicator.sender.send_gathered()


DOUBTS = {
    "lost writes": lambda rig: rig.replicator.unflushed.lose(set()),
    "a fence": lambda rig: rig.replicator.fence("taken over"),
    "a failed write": lambda rig: rig.held.flusher.lose(),
    "a changed map of the disk": lambda rig: setattr(rig.held.map, "is_dirty", True),
    "a snapshot": lambda rig: setattr(rig.held.gate, "state", GateState.HELD),
    "a release": lambda rig: setattr(rig.files[FH], "may_change", False),
    "a fenced file": lambda rig: rig.files.clear(),
    "an unreported error": lambda rig: rig.requests.unreported.update({FH: 5}),
    "a lost link": lambda rig: rig.nodes[0].link.close(),
}
DURING_A_COMMIT = DOUBTS | {
    "a new epoch": lambda rig: setattr(rig.map, "epoch", rig.map.epoch + 1),
    "a repair": lambda rig: rig.replicator.unflushed.add(first_state(rig)),
    "a refusal": lambda rig: rig.nodes[0].refuse(),
    "a resent write": a_write_that_is_sent_again,
    "a later write": a_later_write,
    "silence": lambda rig: [rig.lane._tick() for _ in range(commit_lane.LAST_TICK)],
}
BEFORE_A_WRITE = DOUBTS | {
    "a full node": lambda rig: setattr(rig.nodes[1].link, "has_room", False),
    "a claimed group": lambda rig: rig.map.unwritten.update({(3, 0): None}),
    "unequal replicas": lambda rig: first_state(rig).distrust(),
    "an abandoned request": lambda rig: rig.requests.stalled.stalls.update({5: None}),
    "a queued write": lambda rig: rig.node.lanes.writes.waiting.append(None),
    "no cache": lambda rig: setattr(rig.held.attachment.journal.writes, "is_used", False),
    "a limit": lambda rig: setattr(rig.node.volume, "throttle", SimpleNamespace(admit=(0).__gt__)),
}


@pytest.mark.parametrize("form", ["C", "twin"])
async def test_an_ordinary_flush_replaces_a_commit_on_any_doubt(new_rig, form):
    for name, event in DURING_A_COMMIT.items():
        with new_rig(form) as rig:
            rig.write(0, BLOCK)
            unique = rig.flush()
            assert not rig.given_up
            event(rig)
            rig.run()
            for node in rig.nodes:  # A flush's reply may follow those of later writes.
                node.waiting.sort(key=lambda header: header.op != Op.WRITE)
            rig.accept_all()
            assert rig.given_up == [unique], name
            assert unique not in rig.answered, name


@pytest.mark.parametrize("form", ["C", "twin"])
async def test_a_write_is_left_to_python_on_any_doubt(new_rig, form):
    for name, event in BEFORE_A_WRITE.items():
        with new_rig(form) as rig:
            assert rig.write(0, BLOCK) in rig.answered
            event(rig)
            assert rig.write(0, BLOCK) not in rig.answered, name


async def test_a_write_that_finds_the_cache_full_is_not_counted_against_a_limit(rig):
    counted = []
    rig.node.volume.throttle = SimpleNamespace(admit=counted.append)
    while rig.held.attachment.journal.writes.add(6, 0, BLOCK):
        pass
    rig.write(0, BLOCK)
    assert not counted


async def test_a_write_that_a_limit_refuses_is_not_left_in_the_cache(rig):
    rig.node.volume.throttle = SimpleNamespace(admit=lambda size: False)
    rig.kernel.send(request(protocol.Op.WRITE, 1, FH, 0, BLOCK))
    assert not rig.run()
    assert not WriteCache(rig.memory).unfinished(5)


async def test_only_overwrites_of_whole_blocks_in_one_object_are_taken(rig):
    others = [(index * OBJECT_SIZE, BLOCK) for index in range(OBJECTS, OBJECTS + 3)]
    others += [(512, BLOCK), (0, BLOCK[:512]), (0, b""), (0, BLOCK * 33), (0, BLOCK, os.O_APPEND)]
    others += [(OBJECT_SIZE - BLOCK_SIZE, BLOCK * 2), (SIZE, BLOCK), (2**64 - BLOCK_SIZE, BLOCK)]
    for write in others:
        rig.write(*write)
    assert not rig.answered
    assert rig.write(0, BLOCK * 32) in rig.answered


async def test_a_write_without_a_flush_is_sent_by_the_timer(rig):
    rig.write(0, BLOCK)
    for _ in range(2):
        rig.lane._tick()
    rig.accept_all()
    assert not rig.replicator.busy
    rig.lane._tick()
    assert not rig.lane._is_ticking


async def test_a_slow_commit_needs_no_second_flush(rig):
    rig.write(0, BLOCK)
    unique = rig.flush()
    for _ in range(commit_lane.LAST_TICK - 1):
        rig.lane._tick()
    rig.accept_all()
    assert (rig.answered, rig.given_up, rig.node.traffic.flush.count) == ([1, unique], [], 1)


async def test_a_busy_disk_pauses_while_a_commit_is_late_however_that_ends(new_rig, monkeypatch):
    def is_paused_at(age_ns):
        monkeypatch.setattr(commit_lane, "monotonic_ns", lambda: commit.began_ns + age_ns)
        return not busy.admit(scheduler.SMALL_COST)

    def refuse_the_flush(rig):
        rig.nodes[0].accept(1)
        rig.nodes[0].refuse()

    endings = "a lost link", "a fenced file", "silence"
    for end in CommitRig.accept_all, refuse_the_flush, *map(DURING_A_COMMIT.get, endings):
        with new_rig("C") as rig:
            busy = scheduler.Lane(rig.node.lanes.writes.scheduler, scheduler.Party())
            busy.scheduler.lane_flushes = rig.lane.pending_flushes
            busy.charge(scheduler.WIDE_WINDOW)
            rig.write(0, BLOCK)
            scheduler.Turn(busy, scheduler.SMALL_COST + 1)
            rig.flush()
            (commit,) = rig.lane.shared.flights
            assert not is_paused_at(scheduler.LATE_FLUSH_NS - 1)
            assert is_paused_at(scheduler.LATE_FLUSH_NS)
            end(rig)
            rig.run()
            assert not is_paused_at(scheduler.LATE_FLUSH_NS)


async def test_overlapping_synchronous_writes_are_left_to_python_for_a_while(rig):
    first = rig.write(0, BLOCK, os.O_DSYNC)
    second = rig.write(0, BLOCK, os.O_DSYNC)
    rig.accept_all()
    assert (rig.given_up, rig.answered) == ([first], [second])
    rig.write(0, BLOCK, os.O_DSYNC)
    assert not rig.lane.shared.flights
    for _ in range(commit_lane.REST_TICKS):
        rig.lane._tick()
    rig.accept_all()
    rig.write(0, BLOCK, os.O_DSYNC)
    assert rig.lane.shared.flights


async def test_the_late_repeat_of_an_abandoned_flush_is_left_to_python(rig):
    rig.write(0, BLOCK)
    rig.requests.stalled.late.add(FH)
    assert rig.flush() in rig.given_up


def damaged_request(rng):
    op = rng.choice([protocol.Op.WRITE, protocol.Op.FSYNC])
    message = bytearray(request(op, 2**40, FH, *plain_write(rng)))
    message[rng.randrange(16, protocol.WRITE_DATA)] ^= 1 << rng.randrange(8)
    return message[: rng.choice([len(message), rng.randrange(1, 100)])]


def random_step(rig, rng):
    """Return the number of a flush, if the step is one."""
    node = rng.choice(rig.nodes)
    match rng.randrange(26):
        case 0 | 1 | 2 | 3:
            rig.write(*plain_write(rng))
        case 4:
            return rig.write(*plain_write(rng), os.O_DSYNC)
        case 5 | 6 | 7:
            return rig.flush()
        case 8:
            node.refuse()
        case 9 | 10:
            rig.replicator.sender.send_parked()
        case 11:
            rig.lane._tick()
            rig.lane._resting.clear()
        case 12:
            rig.kernel.send(damaged_request(rng))
        case 13:
            size = 4 * rng.randrange(5) + (rng.random() < 0.05)
            node.reply(Op.ACKS, 0, rng.randbytes(size), flags=rng.randrange(256))
        case 14 | 15 | 16:
            node.accept(rng.randrange(4))
        case _:
            rig.replicator.sender.send_parked()
            rig.accept_all()
            rig.find_routes()
    rig.run()
    return None


def play(rig, rng):
    """Check that an answered flush has made the newest version of each object durable."""
    covers, flushes = {}, 0
    with suppress(ProtocolError):
        for _ in range(120):
            if unique := random_step(rig, rng):
                states = rig.replicator.objects.values()
                covers[unique] = [(each.group[1], each.version) for each in states if each.used]
            for unique in covers.keys() & rig.answered:
                flushes += 1
                for pg, version in covers.pop(unique):
                    members = rig.map.pools[3][pg].members
                    assert all(version in rig.nodes[number].durable for number in members)
            rig.log.append(rig.records())
    return flushes, rig.log, rig.answered, rig.given_up, [node.received for node in rig.nodes]


def compare(new_rig, seed):
    """Return how many flushes the lane has answered."""
    results = []
    for form in "C", "twin":
        with new_rig(form, is_sealed=seed % 2) as rig:
            results.append(play(rig, Random(seed)))
    assert results[0] == results[1], f"seed {seed}"
    return results[0][0]


async def test_c_and_its_twin_agree_on_random_and_damaged_input(new_rig):
    assert sum(compare(new_rig, seed) for seed in range(4)) > 5


@in_soak
async def test_fuzzing(new_rig):
    until, seeds = time.monotonic() + float(os.environ.get("SHEEPFS_FUZZ_S", "30")), count(4)
    while time.monotonic() < until:
        compare(new_rig, next(seeds))

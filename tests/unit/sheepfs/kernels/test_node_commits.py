"""A node's commit lane, its twin and the ordinary path write the same log, and answer alike."""

import os
import random
import resource
import select
import shutil
import time
from functools import partial
from unittest.mock import patch

import pytest

from e2e.soak import in_soak
from sheepfs.core import segment_view
from sheepfs.core.errors import Status
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, index_of, layer_of
from sheepfs.core.wire import FLAG_COPY, FLAG_CREATE, FLAG_EARLY, MAX_WRITES, Op
from sheepfs.kernels import node_commits
from sheepfs.kernels.node_commits import Commits
from sheepfs.runtime.scheduler import LATE_FLUSH_NS, SMALL_COST, WIDE_WINDOW, Lane, Turn
from sim.planted_packs import edit
from storaged.replica.commit_lane import CommitLane
from storaged.store.segments.journal import Journal
from storaged.store.segments.lending import Lender
from unit.sheepfs.kernels.node_commit_rig import NAMES, SIZES, TOKEN, VDI, tell
from unit.storaged.store.segments.rig import oid

FORMS = "compiled", "twin"
BITS = {"op": 8, "flags": 8, "pool": 8, "pg": 16, "token": 64, "oid": 64, "prev": 64, "version": 64}
BITS |= dict.fromkeys(["request", "epoch", "vdi", "offset", "span"], 32)


def spoiled(rng, headers, data):
    """Return a frame with one wrong field, or a wrong length. Its checksum will be right."""
    if rng.random() < 0.15:
        shorter = data[: rng.randrange(len(data) + 1)]
        return headers[: rng.randint(1, len(headers))], rng.choice([shorter, data + b"x"])
    at, (name, bits) = rng.randrange(len(headers)), rng.choice(list(BITS.items()))
    old = getattr(headers[at], name)
    new = rng.choice([0, -1, -BLOCK_SIZE, old - 1, old + 1, old ^ 1 << rng.randrange(bits)])
    headers[at] = headers[at]._replace(**{name: new % 2**bits})
    return headers, data


def random_frame(rig, rng, names):
    def write():
        name, blocks = rng.choice(names[-4:]), rng.choice([1, 1, 1, 2, 3])
        first = rng.randrange(rng.choice([20, 1022]))
        header, data = rig.write(name, first, blocks, flags=rng.choice([0, *[FLAG_EARLY] * 3]))
        return header, bytes(len(data)) if rng.random() < 0.02 else data

    kind = rng.random()
    if kind < 0.03:  # The first write after a snapshot.
        base = rng.choice(names)
        names.append(heir := oid(len(names), index_of(base)))
        prev = rig.replica.local.version(base)
        copy = rig.write(heir, flags=FLAG_COPY, checksum=layer_of(base), prev=prev)
        return rig.frame(copy, flags=kind < 0.015)  # Without a flush, the lane may log it.
    if kind < 0.05:  # Around the most writes that the lane's payload, and that any frame, may have.
        count, name = rng.choice([17, 32, 33, MAX_WRITES, MAX_WRITES + 1]), rng.choice(names)
        blocks = int(count < MAX_WRITES)
        return rig.frame(*[rig.write(name, rng.randrange(4), blocks) for _ in range(count)])
    if kind < 0.15:
        header, data = write()
        return rig.numbered([header]), data
    return rig.frame(*[write() for _ in range(rng.choice([0, 1, 1, 2, 4]))], flags=kind < 0.7)


def random_story(seed, steps, spoiled_share, rig):
    """Return the books and the replies after each step, and then the log and the view."""
    rng, names, seen = random.Random(seed), NAMES.copy(), []
    # A spoiled frame may name a second disk. The lane charges only after its run, so the first disk
    # would begin to give way at another moment, and its writes would join other appends.
    rig.scheduler.rank = lambda party, now: rig.scheduler.active.setdefault(party)
    space = rig.journal._state.data
    space.gap_pool += space.pool[:40]
    del space.pool[:40]
    view = rig.store.fast.open_view()
    view._records.head[0] += segment_view.RECORDS.size - 3000  # It soon wraps around.
    view.show(1, [(name, 0, 0) for name in NAMES[1:]])
    for _ in range(steps):
        for _ in range(rng.choice([1, 1, 2])):  # The second round meets an append under way.
            for _ in range(rng.choice([1, 1, 3])):
                frame = random_frame(rig, rng, names)
                rig.send(*spoiled(rng, *frame) if rng.random() < spoiled_share else frame)
            rig.round(in_lane=rng.random() < 0.9)
        rig.end_appends(in_lane=rng.random() < 0.8)
        seen.append(rig.books() | {"replies": rig.replies()})
    wrap = segment_view.RECORDS.ring + segment_view.RECORDS.size
    used = view._memory[: segment_view.RECORDS.ring + (1 << 20)], view._memory[wrap - 3000 : wrap]
    return [*seen, hash(rig.log()), hash(used)], rig.carried


def compare(story, path, **options):
    """Tell a story in all three forms; return how much the lane has carried."""
    expected, _ = tell(story, path / "ordinary", "ordinary", **options)
    counts = set()
    for form in FORMS:
        seen, carried = tell(story, path / form, form, **options)
        for ours, ordinary in zip(seen, expected, strict=True):
            assert ours == ordinary, form
        counts.add(carried)
    (carried,) = counts
    return carried


@pytest.mark.parametrize("is_sealed", [False, True])
def test_all_three_write_the_same_log(tmp_path, is_sealed):
    assert compare(partial(random_story, is_sealed, 120, 0.1), tmp_path, is_sealed=is_sealed) > 120


@in_soak
def test_spoiled_frames_have_the_same_outcome_in_all_three(tmp_path):
    """It lasts for SHEEPFS_FUZZ_S seconds, and begins with the seed SHEEPFS_FUZZ_SEED."""
    until = time.monotonic() + float(os.environ.get("SHEEPFS_FUZZ_S", "10"))
    seed = int(os.environ.get("SHEEPFS_FUZZ_SEED", "2"))
    while time.monotonic() < until:
        print("seed", seed)
        story = partial(random_story, seed, 200, (0.05, 0.3, 0.6)[seed % 3])
        assert compare(story, tmp_path / "nodes", is_sealed=seed % 2)
        shutil.rmtree(tmp_path / "nodes")
        seed += 1


def test_one_run_makes_many_appends(tmp_path):
    def story(rig):
        frames = [rig.frame(rig.write(first=n * 77 % 1024)) for n in range(25)]

        def send_next():
            """Both paths ask for room when they acknowledge a commit."""
            return frames and rig.send(*frames.pop(0))

        shared, rig.client._has_room = rig.lane._shared, send_next
        rig.lane._shared = shared._replace(commits=shared.commits._replace(has_room=send_next))
        rig.epoll.register(rig.direct, select.EPOLLIN)
        replies = {}
        send_next()
        while len(replies) < 50:
            rig.round(0.02)
            replies |= rig.replies()
        counts = rig.client.traffic.write.count, rig.client.traffic.flush.count
        used = rig.client.queues.change_queue(VDI).party.used
        return [rig.books(), replies, counts, used, hash(rig.log())], rig.carried

    assert compare(story, tmp_path, sizes=SIZES._replace(append=256, pool=1024)) == 50


def test_a_header_may_have_several_blocks(tmp_path):
    def story(rig):
        names = [oid(1, index) for index in range(10, 40)]
        rig.commit(*[rig.write(name, 1023, flags=FLAG_CREATE) for name in names])
        rig.commit(*map(rig.write, names))
        return [rig.books(), hash(rig.log())], rig.carried

    assert compare(story, tmp_path, sizes=SIZES._replace(append=256)) == 2


# -- what the lane must leave alone, and what it must not forget ----------------------------------


def doubtful_writes(rig):
    for changes in (
        *({"token": TOKEN - 1}, {"vdi": VDI + 1}, {"epoch": 0}, {"pool": 2}),
        *({"prev": 0}, {"version": 1}, {"offset": 512}, {"offset": OBJECT_SIZE}, {"blocks": 8}),
    ):
        assert rig.commit(rig.write())
        assert not rig.commit(rig.write(NAMES[1]), rig.write(**changes)), changes
    assert not rig.commit(token=TOKEN - 1)
    rig.replica.comparing.awaited[NAMES[0]] = None
    assert not rig.commit(rig.write())
    rig.replica.requests.hold(NAMES[0])
    assert not rig.commit(rig.write())
    assert not rig.commit(), "this flush is behind a write that waits"
    rig.replica.requests.release(NAMES[0])
    rig.round()
    assert rig.commit(rig.write())
    del rig.client.handlers[Op.WRITE]
    assert not rig.commit(rig.write())


def a_slow_append(rig):
    """Both flushes wait for the drive, and so does the watchdog (I1, I12)."""
    for in_lane in True, False:
        flushes = []
        for frame in rig.frame(rig.write()), rig.frame():
            flushes.append(rig.send(*frame))
            rig.round()
        assert rig.replies().keys().isdisjoint(flushes)
        assert len(rig.journal._lane_flushes) == 2
        assert [rig.workers.look(None) for _ in range(3)] == [0, 1, 2]
        rig.end_appends(in_lane)
        assert list(map(rig.replies().get, flushes)) == [Status.OK] * 2
        assert not rig.workers.under_way


def a_client_that_has_gone(rig):
    rig.send(*rig.frame(rig.write()))
    rig.round()
    fd = rig.peer.fd
    rig.reconnect()
    assert rig.peer.fd == fd
    rig.end_appends()
    assert not rig.replies()
    assert not rig.journal.is_flushing()


def a_failed_append(rig):
    """The kernel writes only a part, because the process may not write any further (I5)."""
    flush = rig.send(*rig.frame(rig.write()))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, ((rig.journal.head + 1) * BLOCK_SIZE, limits[1]))
    try:
        rig.round()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert rig.carried
    rig.end_appends()
    assert rig.replies()[flush] == Status.IO_ERROR
    assert rig.node.disk_errors
    assert not rig.commit(rig.write())


def a_drive_that_fails_elsewhere(rig):
    flush = rig.send(*rig.frame(rig.write()))
    rig.round()
    rig.store.health.fail(OSError("a sync has failed"), "test")
    rig.end_appends()
    assert rig.replies()[flush] == Status.IO_ERROR


def a_local_mount(rig):
    rig.store._segments.settle(print)
    rig.end_appends()
    view = rig.store.fast.open_view()
    view.show(1, [(NAMES[0], 0, 0)])
    busy = segment_view.BUSY + rig.store.table_now(NAMES[0]).addresses[0] % segment_view.BUSY_SIZE
    assert not view._memory[busy]
    assert rig.commit(rig.write())
    assert view._memory[busy]


def a_slow_drive(rig):
    """Python applies the write throttle, and later writes wait behind the one that it delays."""
    rig.journal.write_back.request_s = 10.0
    assert not rig.commit(rig.write())
    rig.journal.write_back.request_s = 1e-6
    assert not rig.commit(rig.write())
    rig.client.queues.change_queue(VDI).rests_until = 0
    assert not rig.commit(rig.write(NAMES[1]))


def a_busy_neighbour(rig):
    """A quiet disk's flush stays in the lane, and pauses it from when it is late until it ends."""
    neighbour = rig.client.queues.change_queue(VDI + 1)
    neighbour.charge(WIDE_WINDOW)
    assert neighbour.party.gives_way
    Turn(neighbour, SMALL_COST + 1)

    def is_paused_at(age_ns):
        with patch("storaged.replica.commit_lane.perf_counter_ns", lambda: began_ns + age_ns):
            return not neighbour.admit(SMALL_COST)

    in_python = partial(rig.end_appends, in_lane=False)
    for end in rig.end_appends, in_python, rig.reconnect:
        rig.send(*rig.frame(rig.write()))
        rig.round()
        ((*_, began_ns, _, _),) = rig.journal._lane_flushes
        assert not is_paused_at(LATE_FLUSH_NS - 1)
        assert is_paused_at(LATE_FLUSH_NS)
        end()
        assert not is_paused_at(LATE_FLUSH_NS)


def a_disk_that_gives_way(rig):
    rig.client.queues.change_queue(VDI).charge(WIDE_WINDOW)
    rig.client.queues.change_queue(VDI + 1).charge(1)
    assert rig.commit(rig.write())
    assert not rig.commit(*[rig.write() for _ in range(9)])


def a_large_write_on_its_way(rig):
    """The flush has to wait for data that is not in the open append (S2)."""
    rig.workers.start_write = lambda work, done: None
    assert not rig.commit(rig.write(blocks=8), flags=0)
    assert not rig.commit()


BUGS = [
    (doubtful_writes, node_commits, "_is_plain", "write.token < least_token", "False"),
    (doubtful_writes, node_commits, "_is_plain", "write.vdi != vdi", "False"),
    (doubtful_writes, node_commits, "_is_plain", "write.epoch != node.epoch", "False"),
    (doubtful_writes, node_commits, "_is_plain", "not in node.serving", "in ()"),
    (doubtful_writes, node_commits, "_is_plain", "write.oid in node.held", "False"),
    (doubtful_writes, Commits, "take", "header.token < least_token", "False"),
    (doubtful_writes, CommitLane, "lease_writes", "vdi in client.unanswered_writes", "False"),
    (a_slow_append, Commits, "_answer_flushes", "end > log.durable", "False"),
    (a_slow_append, Commits, "_flush", "log.head + 1", "log.head"),
    (a_slow_append, Journal, "take_back", "workers.begin_write()  # So", "# So"),
    (a_client_that_has_gone, Commits, "_answer_flushes", "stream.owner is not client", "False"),
    (a_failed_append, CommitLane, "_answer_flushes", "if error:", "if False:"),
    (a_drive_that_fails_elsewhere, Commits, "_lease_node", "store.steps.failure()", "epoch < 0"),
    (a_local_mount, Lender, "lend", "self._view.is_showing", "False"),
    (a_slow_drive, Journal, "_room_for_run", "int(requests / 2)", "99"),
    (a_slow_drive, Lane, "unhindered_cost", "self.waiting or", ""),
    (a_busy_neighbour, Commits, "_flush", "header.vdi", "header.vdi + 1"),
    (a_disk_that_gives_way, Commits, "take", "cost > most_cost", "False"),
    (a_large_write_on_its_way, Journal, "lend", "self._held or", ""),
]
STORIES = list(dict.fromkeys(story for story, *_ in BUGS))


@pytest.mark.parametrize("form", ["compiled", pytest.param("twin", marks=in_soak)])
@pytest.mark.parametrize("story", STORIES)
def test_the_lane_keeps_the_rules(story, form, tmp_path):
    tell(story, tmp_path, form)


@in_soak
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug[3])
def test_a_planted_bug_is_noticed(bug, tmp_path, monkeypatch):
    edit(monkeypatch.setattr, *bug[1:])
    with pytest.raises(AssertionError):
        tell(bug[0], tmp_path, "twin")

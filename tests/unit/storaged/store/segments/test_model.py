"""Random rows, reads and power cuts against a model. SHEEPFS_SEGMENT_SEEDS=1000 runs more.

After a crash the store must be exactly as it was after some row, no earlier than its last flush.
"""

import os
from collections import Counter
from functools import partial
from itertools import takewhile

import pytest

from e2e.soak import slow
from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from storaged.store.rows import Write
from storaged.store.segments import relocation
from storaged.store.segments.audit import Audit
from storaged.store.segments.draft import Draft
from storaged.store.segments.files import TABLES
from storaged.store.segments.held_rows import Held
from storaged.store.segments.journal import Journal
from storaged.store.segments.space import Space
from storaged.store.segments.tasks import Tasks
from storaged.store.segments.tree import LostNodeError, Rewrite
from storaged.store.waiting import NotReadyError
from unit.storaged.store.segments.model import OIDS, STEPS, Crash, CrashingDisk, Story
from unit.storaged.store.segments.rig import SMALL, Rig, block, checked

SEEDS = int(os.environ.get("SHEEPFS_SEGMENT_SEEDS", "36"))
STEPS.append(("punch", "segments"))


@pytest.fixture(autouse=True)
def audited(monkeypatch):
    monkeypatch.setattr(Audit, "is_enabled", True)


def test_the_audit_notices_blocks_that_stay_in_the_pool(monkeypatch):
    monkeypatch.setattr(Space, "take", lambda *_: None)
    with pytest.raises(AssertionError, match=r"an address .* \(S[45]\)"):
        Story(0).run()


def test_a_crash_at_any_step_leaves_a_state_since_the_last_flush():
    cuts = Counter()
    for seed in range(SEEDS):
        print("seed", seed)
        cuts += Story(seed).run()
    assert cuts.keys() == {(phase, *step) for phase in ("running", "starting") for step in STEPS}


def change_at_once(rig, row, borrow=0):
    """Do as the daemon does; return the refusal. A row waits for large ones, and for its trial."""
    results = []

    def attempt(waits, error=None):
        checked(error)
        try:
            results.append(rig.store.now.change(row, borrow))
        except NotReadyError as cause:
            assert waits < 2, "a retry has to wait again"
            cause.prepare(partial(attempt, waits + 1))
        except NoSpaceError as refusal:
            results.append(refusal)

    attempt(0)
    while not results:
        rig.step()
    return results[0]


class ImmediateStory(Story):
    def submit(self, rows):
        while rows:
            count = self.rig.store.now.write(takewhile(lambda row: type(row) is Write, rows))
            results = [None] * count or [change_at_once(self.rig, rows[0])]
            self.applied(results)
            del rows[: len(results)]
        if self.rng.random() < 0.2:
            self.rig.store.commit(partial(self.durable, self.answered))


def test_rows_that_take_effect_within_their_call_survive_the_same_crashes():
    for seed in range(SEEDS // 3):
        print("seed", seed)
        ImmediateStory(seed).run()


class OvertakingStory(ImmediateStory):
    """Large writes are slow, and flushes name a layer: each layer keeps its own order."""

    def __init__(self, seed):
        super().__init__(seed)
        sizes = SMALL._replace(log=512, pool=512, segment=256, append=64, unplaced=256)
        self.rig, self.of_layer = Rig(sizes, CrashingDisk(), seed), Counter()

    def arm(self, most):
        super().arm(most)
        self.rig.disk.is_cold = False

    def submit(self, rows):
        layer = layer_of(rows[-1].name)
        super().submit(rows)
        held = self.rig.store._journal._held
        before = len(held)
        self.rig.store.commit(partial(self.layer_durable, layer, self.answered), (layer,))
        if len(held) < before and self.rng.random() < 0.5:
            self.cuts["overtaken"] += 1
            while self.rig.steps and self.of_layer[layer] < self.answered:
                self.rig.step()
            raise Crash

    def layer_durable(self, layer, count, error):
        checked(error)
        self.of_layer[layer] = max(self.of_layer[layer], count)

    def is_known(self, found):
        def part(layer, objects):
            return {name: copy for name, copy in objects.items() if layer_of(name) == layer}

        flushed, self.of_layer = self.of_layer, Counter()
        return all(
            part(layer, found)
            in map(partial(part, layer), self.history[max(self.flushed, flushed[layer]) :])
            for layer in map(layer_of, OIDS)
        )


@slow
def test_flushes_that_overtake_large_writes_keep_the_order_of_each_layer():
    assert sum(OvertakingStory(seed).run()["overtaken"] for seed in range(SEEDS // 3)) > 5


def test_the_model_finds_a_write_that_overtakes_what_it_builds_on(monkeypatch):
    layers = Held.layers.func
    unless_large = property(lambda held: set() if held.draft.bypassing else layers(held))
    monkeypatch.setattr(Held, "layers", unless_large)
    with pytest.raises((AssertionError, CorruptError), match=r"block|no state"):
        [OvertakingStory(seed).run() for seed in range(SEEDS)]


def defragmenting(kind, seed):
    """Return a story with many ticks, in which blocks move as soon as that saves one read."""

    class Defragmenting(kind):
        def act(self):
            self.rig.store.tick()
            super().act()
            if self.rng.random() < 0.3:
                self.rig.rest()

    story = Defragmenting(seed)
    pool = max(64, story.rig.sizes.pool)  # A row can count on half, and the largest needs 32 pages.
    story.rig.sizes = story.rig.sizes._replace(pool=pool, breaks=1, delta=seed % 3 * 2)
    story.rig.restart()
    return story


@slow
def test_blocks_that_are_moved_together_survive_the_same_crashes(monkeypatch):
    moves, plan = Counter(), relocation.plan

    def counted(draft, row):
        plan(draft, row)
        moves[min(2, len(draft.puts)), bool(draft.pages)] += 1

    monkeypatch.setattr(relocation, "plan", counted)
    for seed in range(SEEDS // 2):
        print("seed", seed)
        defragmenting((Story, ImmediateStory, Story, OvertakingStory)[seed % 4], seed).run()
    assert moves[2, True], "no move has replaced a page, and changed several records"


@slow
def test_the_model_finds_a_move_that_leaves_an_heir_behind(monkeypatch):
    monkeypatch.setattr(relocation, "_family", lambda _, name: [name])
    with pytest.raises((AssertionError, CorruptError), match="block"):
        [defragmenting(Story, seed).run() for seed in range(SEEDS)]


class FullStory(Story):
    """Another program takes all room that comes free, and at times gives a little back."""

    def act(self):
        self.rig.disk.fill(self.rng.choice([0] * 30 + [3, 50]) * BLOCK_SIZE)
        row, borrow = self.row(), self.version % 2
        if self.version % 4 < 2:
            error = change_at_once(self.rig, row, borrow)
        else:
            (error,) = self.rig.call("apply", [row], borrow=borrow)
        if error:
            assert isinstance(error, NoSpaceError)
            self.history.pop()
            self.cuts["refused"] += 1
        if self.rng.random() < 0.3:
            self.rig.store.tick()
            self.durable(len(self.history) - 1, self.rig.call("flush"))


@slow
def test_crashes_on_a_full_drive_keep_what_was_flushed_and_nothing_that_was_refused():
    assert sum(FullStory(seed).run()["refused"] for seed in range(SEEDS // 3))


def in_place_before_the_log(journal, draft, accept=Journal.accept):
    accept(journal, draft)
    journal._state.files.write(draft.logged)


def row_before_its_data(journal, blocks):
    journal._state.unsynced |= journal._state.files.write(blocks)


def blocks_reused_at_once(journal, draft, accept=Journal.accept):
    accept(journal, draft)
    journal._state.data.pool += [address for address in draft.freed if address < TABLES]


def index_overwritten(rewrite, child, height, take=Rewrite._take):
    items = take(rewrite, child, height)
    rewrite._files.write({rewrite.freed[-1]: block(1)})
    return items


def log_reused_at_once(journal, drain=Journal.drain):
    journal.tail = drain(journal)
    return journal.tail


BROKEN = {
    "S1": (Journal, "accept", in_place_before_the_log),
    "S2": (Journal, "_write_durably", row_before_its_data),
    "S4": (Draft, "lend", lambda *_: None),
    "S5-blocks": (Journal, "accept", blocks_reused_at_once),
    "S5-pages": (Rewrite, "_take", index_overwritten),
    "S5-log": (Journal, "drain", log_reused_at_once),
    "S5-reads": (Tasks, "after_reads", lambda _: iter(())),
}


@slow
@pytest.mark.parametrize("rule", BROKEN)
def test_the_model_finds_a_broken_rule(rule, monkeypatch):
    monkeypatch.setattr(*BROKEN[rule])
    finding, text = (AssertionError, CorruptError), r"block|log|pool leaks|address is reused"
    if rule == "S5-pages":  # A start raises this, and a running store fails its disk over it.
        finding, text = (LostNodeError, DiskError), str(LostNodeError())
    with pytest.raises(finding, match=text):
        [Story(seed).run() for seed in range(SEEDS)]

"""Which former members may take a group over."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from e2e.soak import slow
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.features import CLAIMS, FEATURES
from sheepfs.core.outage import awaited
from sheepfs.core.records import AcceptedLoss, NodeWish, Patience
from sheepfs.core.unwritten import Unwritten
from storaged.leader.decision import Joined, as_in_map, decide
from unit.storaged.leader.test_decision import EMPTY, alive, reports


def running(*nodes, run=1):
    return {n: replace(each, features=FEATURES) for n, each in alive(*nodes, run=run).items()}


def step(current, records, copies=3, joined=(), **more):
    """Decide as a new leader would, from the stored map alone."""
    never_held = Patience(returns=1000)
    following = decide(current, records, set(), {copies}, 1, joined, 0, patience=never_held, **more)
    return ClusterMap.decode((following or current).encoded)


def resumed(copies=3):
    whole = step(EMPTY, running(*range(1, copies + 1)), copies)
    return step(whole, running(1, run=2), copies)


@pytest.mark.parametrize("copies", [2, 3, 5])
def test_a_standby_takes_over_after_the_peer_wait(copies):
    half = running(*range(2, 2 + (copies + 1) // 2), run=2)
    waiting = step(resumed(copies), half, copies)
    assert waiting.pools[copies][0].sync == (1,)
    after = step(waiting, half, copies, late={1})
    (group,) = after.pools[copies]
    assert (group.sync[0] in half, group.changed, group.lost) == (True, after.epoch, after.epoch)
    alone = step(after, running(1, run=3), copies, late=half)
    assert (alone.pools[copies][0].sync == (1,)) == (copies == 2)
    assert bool(awaited(alone, copies, 0)) == (copies > 2)


def test_a_member_that_is_behind_is_replaced_as_soon_as_the_group_may_resume():
    behind = {1: replace(running(1, run=2)[1], is_behind=True)}
    current = step(step(step(EMPTY, running(1, 2, 3)), behind), behind | running(2, run=2))
    assert (current.pools[3][0].sync, awaited(current, 3, 0)) == ((1,), {1, 3})
    assert step(current, as_in_map(current)) == current
    after = step(current, behind | running(2, 3, run=2))
    assert after.pools[3][0].sync in ((2,), (3,))
    assert (after.mark(3, 0).behind, awaited(after, 3, 0)) == ((1,), set())


def test_an_unused_group_that_has_resumed_waits_for_nobody_after_a_further_failure():
    current = step(resumed(), two := running(1, 2, run=2))
    current = step(current, two, joined=reports(current, two))
    assert not awaited(step(current, running(1, run=2)), 3, 0)


def test_an_accepted_loss_is_void_if_a_last_member_returns_at_that_moment():
    accepted = AcceptedLoss.of(99, {(3, 0): (1, 102)})
    assert not step(resumed(), running(1, run=2), accepted=accepted).unwritten
    assert step(resumed(), running(1, 2, run=2), accepted=accepted).mark(3, 0).standby


def test_a_standby_that_was_given_up_replaces_a_removed_node_at_once():
    alone = step(resumed(), running(1, run=2), overdue={2, 3})
    after = step(alone, running(2, 3, run=2), wishes={1: NodeWish(1, removed=True)})
    assert after.pools[3][0].sync in ((2,), (3,))
    assert 1 not in after.nodes


def test_an_accepted_loss_prefers_a_standby_and_otherwise_ends_their_claim():
    accepted = AcceptedLoss.of(99, {(3, 0): (4, 402)})
    assert step(resumed(), running(2, 3, 4, run=2), accepted=accepted).mark(3, 0).taken_over
    assert not step(resumed(), running(4, run=2), accepted=accepted).unwritten


def test_marks_that_an_older_leader_copied_do_not_count():
    current = resumed()
    assert current.unwritten
    copied = current.encoded.replace(b'"epoch":%d' % current.epoch, b'"epoch":99')
    assert not ClusterMap.decode(copied).unwritten


@pytest.mark.parametrize("weight", [1.0, 0.0])
def test_a_group_with_all_members_that_it_can_have_keeps_no_mark(weight):
    current = EMPTY
    for run in (1, 2):
        records = running(1, 2, 3, run=run)
        records[3] = replace(records[3], weight=weight)
        current = step(current, records)
    assert current.unwritten
    assert not step(current, records, joined=reports(current, records)).unwritten


def in_turn(copies=3):
    """Return the map after all nodes but the first have failed, one after the other."""
    current = EMPTY
    for count in range(copies, 0, -1):
        current = step(current, running(*range(1, count + 1)), copies)
    return current


@pytest.mark.parametrize("copies", [2, 3, 5])
def test_members_that_left_in_turn_take_over_if_half_of_all_are_back(copies):
    half = range(2, 2 + (copies + 1) // 2)
    too_few = step(in_turn(copies), running(*half[1:], run=2), copies, late={1})
    assert too_few.pools[copies][0].sync == (1,)
    after = step(in_turn(copies), running(*half, run=2), copies, late={1})
    assert after.pools[copies][0].sync[0] in half
    assert not awaited(after, copies, 0)


def test_the_member_that_stayed_longest_needs_none_of_those_that_left():
    assert not awaited(step(in_turn(), running(1, run=2)), 3, 0)


def test_a_standby_that_takes_over_needs_no_member_that_left_earlier():
    first_back = step(step(step(EMPTY, running(1, 2, 3)), running(2, 3)), running(2, run=2))
    after = step(first_back, running(3, run=2), late={1, 2})
    assert (after.pools[3][0].sync, awaited(after, 3, 0)) == ((3,), set())


def test_a_node_that_is_given_up_keeps_its_claim_only_beside_a_single_member():
    for members in running(1, 2), running(1):
        after = step(step(EMPTY, running(1, 2, 3)), members, overdue={3})
        assert (3 in after.mark(3, 0).earlier) == (len(members) == 1)


def test_one_request_ends_the_claims_in_all_writable_groups_of_a_pool():
    current = decide(EMPTY, running(1, 2, 3, 4, 5), set(), {3}, 16, (), 0)
    current = step(current, running(1, 2, 3))
    pg = next(pg for _, pg in current.unwritten if current.writable(3, pg))
    group = current.pools[3][pg]
    after = step(
        current, running(1, 2, 3), joined=[Joined(group.sync[0], 0, 3, pg, -group.changed)]
    )
    stopped = {(3, pg) for pg in range(16) if not current.writable(3, pg)}
    assert stopped
    assert after.unwritten.keys() == stopped


@pytest.mark.parametrize("node", [1, 9])
def test_a_claim_ends_for_good_once_an_older_program_may_have_flushed(node):
    current = step(step(EMPTY, running(1, 2, 3)), running(1, 2))
    assert current.unwritten
    older = {node: replace(running(node)[node], features=FEATURES.replace(CLAIMS, ""))}
    assert not step(step(current, running(1, 2) | older), running(1, 2)).unwritten


def test_nodes_that_an_earlier_release_named_as_unflushed_have_no_claim():
    current = replace(in_turn(), unwritten={(3, 0): Unwritten(unflushed=(2, 3))})
    after = step(current, running(2, 3, run=2), late={1})
    assert (after.pools[3][0].sync, after.unwritten) == ((1,), {})


def test_a_mark_is_stored_so_that_earlier_releases_skip_its_last_list():
    assert b'"unwritten":{"3":[[3,0,false,[],[3,2],0,[],[3,2]]]}' in in_turn().encoded


def after_clean_stop(current, node, run, others=None):
    """Return the map after a node has returned from a clean stop, and the peer wait is over."""
    ended = {(node, current.nodes[node].incarnation)}
    return step(current, (others or {}) | running(node, run=run), ended=ended, late={1})


def test_a_member_that_left_by_a_clean_stop_takes_over_without_a_loss():
    after = after_clean_stop(in_turn(), 2, run=2)
    (group,), mark = after.pools[3], after.mark(3, 0)
    assert (group.sync, group.lost, group.changed) == ((2,), 0, after.epoch)
    # It must peer and read the fences, and no flush may rely on the others.
    assert (mark.is_resumed, mark.taken_over, set(mark.earlier)) == (True, after.epoch, {1, 3})


def test_a_member_that_left_by_a_clean_stop_displaces_none_that_runs_on():
    assert after_clean_stop(in_turn(), 2, run=2, others=running(1)).pools[3][0].sync == (1,)


def test_a_loss_is_recorded_if_the_member_that_stopped_cleanly_returns_as_an_older_release():
    current = step(in_turn(), empty := running(4, run=2))
    accepted = AcceptedLoss.of(99, {(3, 0): (4, empty[4].incarnation)})
    older = {2: replace(running(2, run=2)[2], features=FEATURES.replace(CLAIMS, ""))}
    ended = {(2, current.nodes[2].incarnation)}
    after = step(current, empty | older, ended=ended, accepted=accepted)
    (group,) = after.pools[3]
    assert (group.sync, group.lost) == ((4,), after.epoch)


def test_a_clean_stop_does_not_make_up_for_an_earlier_crash():
    crashed = step(step(in_turn(), running(2, run=2)), {})
    after = after_clean_stop(crashed, 2, run=3, others=running(3, run=2))
    assert after.pools[3][0].lost == after.epoch


class Model:
    """One group, and which nodes have all its writes: acknowledged ones, and flushed ones."""

    def __init__(self, copies):
        self.copies, self.records = copies, running(*range(1, copies + 1))
        self.map = step(EMPTY, self.records, copies)
        self.written, self.flushed = set(self.records), set(self.records)
        self.is_dirty, self.ended, self.joined, self.takeovers = False, set(), [], 0
        self.dirty = set()

    @property
    def group(self):
        return self.map.pools[self.copies][0]

    def answers(self):
        runs = {record.incarnation for record in self.records.values()}
        return all(self.map.nodes[n].incarnation in runs for n in self.group.members)

    def toggle(self, node, run, is_clean):
        if (record := self.records.pop(node, None)) is None:
            self.records |= running(node, run=run)
        elif is_clean:
            self.ended.add((node, record.incarnation))
            self.dirty.discard(node)
        else:
            if node in self.dirty:
                self.written.discard(node)
                if not self.is_dirty:  # The holder has flushed without it.
                    self.flushed.discard(node)
            self.ended = {each for each in self.ended if each[0] != node}

    def write(self):
        group = self.group
        if self.answers() and self.map.writable(self.copies, 0):
            if self.map.unwritten:
                self.joined.append(Joined(group.sync[0], 0, self.copies, 0, -group.changed))
            else:
                self.written &= set(group.sync)
                self.is_dirty, self.dirty = True, set(group.sync)

    def flush(self):
        group = self.group
        if self.map.mark(self.copies, 0).earlier:
            self.joined.append(Joined(group.sync[0], 0, self.copies, 0, -group.changed))
        elif self.answers() and self.is_dirty:
            self.flushed &= self.written
            self.is_dirty = False
            self.dirty -= set(self.group.members)

    def resync(self):
        if self.answers():
            self.joined += reports(self.map, self.records)
            self.written |= set(self.group.joining)
            self.flushed |= set(self.group.joining)
            self.dirty -= set(self.group.joining)
            self.lead()

    def lead(self):
        late = self.map.nodes.keys() - self.records.keys()
        before, joined, self.joined = self.group, self.joined, []
        self.map = step(self.map, self.records, self.copies, joined, ended=self.ended, late=late)
        self.takeovers += set(before.sync).isdisjoint(self.group.sync)
        if self.group.lost != before.lost:
            self.written, self.is_dirty, self.dirty = set(self.flushed), False, set()
        assert self.flushed.issuperset(self.group.sync)
        assert self.written.issuperset(n for n in self.group.sync if n in self.records)


@slow
@pytest.mark.parametrize("copies", [2, 3, 5])
def test_no_node_becomes_sync_without_every_flushed_write(copies):
    takeovers = 0
    for seed in range(60):
        model, chance = Model(copies), random.Random(seed)
        for run in range(2, 40):
            model.toggle(chance.randint(1, copies), run, chance.random() < 0.4)
            for action in (model.lead, model.flush, model.resync, model.write):
                if chance.random() < 0.6:
                    action()
        takeovers += model.takeovers
    assert takeovers

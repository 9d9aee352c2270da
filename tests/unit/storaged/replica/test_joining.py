"""What a joining node must do, and in which order; and how far it is."""

from __future__ import annotations

import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.net.object_lists import Listed
from storaged.recovery.progress import Progress
from storaged.replica.gate import Gate
from storaged.replica.joining import Join, JoinedGroup, Joins, plan, waves
from storaged.replica.object_ids import ObjectIds

objects = st.dictionaries(
    st.integers(1, 8), st.tuples(st.integers(1, 3), st.integers(0, 1), st.booleans())
)


def listed(copies: dict[int, tuple[int, int, bool]]) -> list[Listed]:
    return [Listed(oid, *copy) for oid, copy in copies.items()]


@given(objects, objects, st.sets(st.integers(1, 8)), st.sets(st.integers(1, 8)))
def test_each_object_is_resynced_equal_or_a_stray_by_what_the_lists_and_changes_say(
    ours: dict[int, tuple[int, int, bool]],
    theirs: dict[int, tuple[int, int, bool]],
    in_sync: set[int],
    missed: set[int],
) -> None:
    missed -= in_sync
    todo = plan(listed(ours), listed(theirs), in_sync, missed)
    for oid in range(1, 9):
        expected = ""
        if oid in in_sync:
            pass
        elif oid in missed:
            expected = "resync"
        elif oid in theirs:
            both = (ours.get(oid), theirs[oid])
            same = both[0] == both[1] and not theirs[oid][2]
            expected = "equal" if same else "resync"
        elif oid in ours:
            expected = "stray"
        found = {"resync": todo.resync, "equal": todo.equal, "stray": todo.strays}
        assert [kind for kind, oids in found.items() if oid in oids] == [expected] * bool(expected)


def test_what_clients_write_to_comes_first_but_not_before_what_it_may_be_made_of() -> None:
    old, new = make_layer(1, 1, 3), make_layer(2, 1, 3)
    oids = [data_object(layer, index) for layer in (new, old) for index in range(3)]
    missed = {data_object(new, 2), data_object(old, 1)}
    assert waves(oids, missed) == [
        [data_object(old, 1), data_object(old, 0), data_object(old, 2)],
        [data_object(new, 2), data_object(new, 0), data_object(new, 1)],
    ]


def test_what_is_known_of_a_group_ends_with_its_change() -> None:
    gate = Gate(4, 1)
    joins = Joins(gate)

    def change(epoch: int, *joining: int) -> None:
        gate.set_map(ClusterMap(epoch, "", {}, {3: (PlacementGroup(epoch, (1,), joining),)}))

    change(7, 4)
    (join,) = joins.current()
    assert join.group == JoinedGroup(3, 0, 7)
    join.resynced(5)
    join.miss(6, 100)
    join.miss(6, 90)
    assert (set(join.in_sync), join.missed) == ({5}, {6: 100})
    join.miss(5, 8)
    join.resynced(6)
    assert (set(join.in_sync), join.missed) == ({6}, {5: 8})
    assert joins.of_group(3, 0) is join
    assert joins.is_current(join)
    change(9, 4)
    assert not joins.is_current(join)
    assert joins.of_group(3, 0).missed == {}
    change(10)
    assert not joins.current()


def test_objects_that_an_unfinished_join_has_copied_do_not_count_as_had_before() -> None:
    gate, stored = Gate(4, 1), set()
    joins = Joins(gate, lambda pool, pg: bool(stored))

    def had_objects(group: PlacementGroup) -> bool | None:
        gate.set_map(ClusterMap(group.changed, "", {}, {3: (group,)}))
        return joins.of_group(3, 0).had_objects

    assert had_objects(PlacementGroup(7, (1,), (4,))) is False
    stored.add(5)
    assert had_objects(PlacementGroup(8, (1,), (4, 2))) is False
    assert had_objects(PlacementGroup(9, (1, 4))) is None
    assert had_objects(PlacementGroup(11, (1,), (4,))) is True


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 20)), max_size=40))
def test_a_set_of_object_ids_is_as_any_other(changes: list[tuple[bool, int]]) -> None:
    expected: set[int] = set()
    found = ObjectIds()
    for is_added, oid in changes:
        for each in (expected, found):
            (each.add if is_added else each.discard)(oid)
        assert set(found) == expected
        assert list(found) == sorted(expected)
        assert {oid for oid in range(21) if oid in found} == expected


def test_what_is_in_sync_of_a_large_disk_takes_little_memory() -> None:
    count = 20_000
    tracemalloc.start()
    try:
        join = Join(JoinedGroup(3, 0, 7))
        for index in range(count):
            join.resynced(data_object(make_layer(2, 2, 3), index))
        assert len(join.in_sync) == count
        assert tracemalloc.get_traced_memory()[0] < 12 * count
    finally:
        tracemalloc.stop()


def test_progress_counts_down_and_tells_the_rate_of_late() -> None:
    progress = Progress()
    group, other = (3, 0, 5), (3, 1, 5)
    progress.begin([group, other], 100.0)
    assert progress.unknown() == [group, other]
    progress.found(group, 10, 1000)
    progress.found(other, 0, 0)
    for second in range(1, 6):
        progress.done(group, 100, 50, 100.0 + second)
    status = progress.status(105.0)
    assert (status["objects_left"], status["bytes_left"]) == (5, 500)
    assert (status["objects_done"], status["bytes_done"]) == (5, 250)
    assert status["bytes_per_s"] == 50
    assert progress.status(200.0)["bytes_per_s"] == 0
    progress.begin([group], 201.0)
    assert progress.status(201.0)["objects_done"] == 5, "it is the same recovery yet"
    progress.begin([], 202.0)
    assert progress.status(202.0)["groups_left"] == progress.status(202.0)["for_s"] == 0
    progress.begin([other], 203.0)
    assert progress.status(203.0)["objects_done"] == 0

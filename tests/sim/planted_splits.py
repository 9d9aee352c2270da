"""Bugs in following a split; `test_splitting.py` finds each."""

from sheepfs.replication.replicator import Replicator
from sheepfs.replication.unflushed import Unflushed
from sim.planted_packs import edit
from storaged.cold.census import Census


def census_of_one_child(put):
    edit(put, Census, "_answer", "count or len(pool)", "len(pool)")


def holder_keeps_old_groups(put):
    put(Replicator, "_regroup", lambda *_: None)


def only_one_child_is_unflushed(put):
    put(Unflushed, "regroup", lambda *_: None)


IN_SPLITS = {
    plant.__name__: plant
    for plant in (
        census_of_one_child, holder_keeps_old_groups,
        only_one_child_is_unflushed,
    )
}  # fmt: skip

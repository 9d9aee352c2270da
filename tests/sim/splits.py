"""Splitting placement groups: for stories, and before and during the faults of a seed."""

from contextlib import asynccontextmanager
from random import Random

import trio

from sheepfs.core.group_counts import SETTING, GroupsRecord
from sheepfs.core.kv import Put, Transaction
from sim.world import DEADLINE_S, POLL_S

NAME = "split_groups"
MOST_GROUPS = 16


def ask_for(world, counts):
    record = GroupsRecord(at_least={str(pool): str(count) for pool, count in counts.items()})
    world.etcd.commit(Transaction([], [Put(world.keys.setting(SETTING), record.encode())]))


async def split(world, count, pool=3):
    """Return as soon as etcd has the new map."""
    ask_for(world, {pool: count})
    with trio.fail_after(60):
        while len(world.map().pools[pool]) < count:
            await trio.sleep(0.001)


@asynccontextmanager
async def beside(faults, size, seed):
    """Split a few times during the block, in half of the seeds."""
    world, rng = faults.world, Random(f"splits {seed}")
    is_drawn = rng.random() < 0.5 and not (size.only or NAME in size.left_out)
    if not ((size.splits or is_drawn) and faults.allows_splits(size.faults)):
        yield
        return
    wanted = {}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_keep_splitting, faults, size.faults, rng, wanted)
        yield
        nursery.cancel_scope.cancel()
    with trio.move_on_after(DEADLINE_S):
        while due := [n for n, of in world.map().used_pools.items() if len(of) < wanted.get(n, 0)]:
            await trio.sleep(POLL_S)
    assert not due, f"pools {due} do not split: {world.lacks()}"
    ask_for(world, {})  # A pool that comes back into use must not surprise the verdict.
    await trio.sleep(1)


async def _keep_splitting(faults, count, rng, wanted):
    for turn in sorted(rng.choices(range(count + 1), k=3)):
        while faults.brought < turn:
            await trio.sleep(POLL_S)
        await trio.sleep(rng.uniform(0, rng.choice((0.1, 2, 10))))
        for pool, groups in faults.world.map().pools.items():
            wanted[pool] = min(
                wanted.get(pool, len(groups)) * rng.choice((1, 2, 2, 2, 4)), MOST_GROUPS
            )
        faults.say(f"split into {wanted}")
        ask_for(faults.world, wanted)

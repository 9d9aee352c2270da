"""Bugs in packing, put into the production code on purpose; `test_packing_bugs.py` finds each.

Where a second guard makes a bug harmless, both are taken out, and its description says so.
"""

from __future__ import annotations
import __future__

import inspect
import textwrap
from collections.abc import Callable
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from sheepfs.core import stripe_placement
from sheepfs.core.errors import RetryableError, SheepError
from storaged.cold import packing
from storaged.cold.adoption import Adoption
from storaged.cold.census import Census
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.pack_reader import PackReader
from storaged.cold.packer import Packer
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_recovery import ShardRecovery
from storaged.cold.shard_search import ShardSearch
from storaged.cold.shards import ShardStore
from storaged.leader import cold_decision
from storaged.recovery.recovery import Recovery
from storaged.replica import segment_sharing
from storaged.replica.comparing import Comparing
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store.segments import planning

Put = Callable[[Any, str, Any], None]

IN_PACKS: dict[str, Callable[[Put], None]] = {}


def bug(plant):
    IN_PACKS[plant.__name__] = plant
    return plant


def edit(put, owner, name, old, new, **names):
    """Replace a piece of a function's source; the new piece may use `names`."""
    function = inspect.unwrap(getattr(owner, name))
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(old) != 1:
        raise LookupError(f"the bug itself is broken: {name} has {old!r} {source.count(old)} times")
    flags, scope = __future__.annotations.compiler_flag, function.__globals__ | names
    exec(compile(source.replace(old, new), f"<planted in {name}>", "exec", flags), scope)
    put(owner, name, scope[name])


@contextmanager
def _unannounced(learning):
    with learning as check:
        pass
    yield check


# -- making and adopting packs --------------------------------------------------------------------


@bug
def adopt_with_k_shards(put):
    """The parity is stored in the background."""
    store = ShardClient._put

    async def quietly(*arguments):
        with suppress(SheepError):
            await store(*arguments)

    async def put_shard(self, node, name, *more):
        if name.slot < self._gate.map.cold[pool_of_pack(name.pack)].code.data:
            await store(self, node, name, *more)
        else:
            self._own._requests.nursery.start_soon(quietly, self, node, name, *more)

    put(ShardClient, "_put", put_shard)


@bug
def shard_not_synced(put):
    """A shard's name is synced, and its content is not."""
    edit(put, ShardStore, "_write", "self._health.sync(self._disk.fdatasync, fd)", "pass")


@bug
def wrong_parity_unchecked(put):
    """What the coder gives is stored without decoding it once."""
    put(packing, "_read_back", lambda *_: None)


@bug
def adopt_other_version(put):
    """A block moves into a pack although it was written since the pack was made."""
    edit(put, segment_sharing, "_to_packs", "eq, checksums,", "bool,")


@bug
def heir_forgotten_at_punch(put):
    """Heirs do not adopt."""
    edit(put, SegmentSharing, "_adopt", "if addresses else", "if False else")


@bug
def job_outlives_epoch(put):
    """A pack is adopted although the group has changed since it was made."""
    edit(put, Adoption, "learning", "yield check", "yield lambda: None")


@bug
def join_trusts_own_packs(put):
    """A copy of the right version counts as equal, whatever packs it names."""
    put(Recovery, "_unproven", lambda self, theirs: [])


@bug
def layout_from_joining(put):
    """A joining member tells its packs. Second guard: a follower sees all shards first."""

    async def check_whole(*_): ...

    edit(put, Comparing, "tables", "self._gate.check_sync(header)", "self._gate.check(header)")
    put(PackReader, "check_whole", check_whole)


# -- the census -----------------------------------------------------------------------------------


@bug
def census_skips_building(put):
    """A pack that is being made does not count as named."""
    old = "self._adoption.learning(first)"
    edit(put, Packer, "_pack", old, f"unannounced({old})", unannounced=_unannounced)


@bug
def census_skips_transfer(put):
    """A node answers while a name is on its way from another member."""
    old = "self.learning(oid)"
    edit(put, Adoption, "_align", old, f"unannounced({old})", unannounced=_unannounced)


@bug
def census_skips_disk(put):
    """A node answers from memory, while its disk still names the pack."""
    edit(put, Census, "_answer", "await replica.durability.flush()", "pass")


@bug
def census_skips_joining(put):
    """Members that are catching up are not asked."""
    new = "[node for node in _up(cluster_map) if node not in members.joining]"
    edit(put, Census, "_unnamed", "_up(cluster_map)", new)


@bug
def census_once(put):
    """Nobody is asked a second time."""
    edit(put, Census, "_unnamed", "second = await", "second = first or await")


@bug
def census_across_epochs(put):
    """A census goes on although the group has changed."""
    edit(put, Census, "_answer", "changed <= epoch", "epoch")


@bug
def census_waits_for_a_full_node(put):
    """There is no census until all members have caught up."""
    take = Census.take

    async def take_when_whole(self, group):
        if self._gate.map.pools[group[0]][group[1]].joining:
            raise RetryableError("a group lacks a member")
        return await take(self, group)

    put(Census, "take", take_when_whole)


# -- using packs ----------------------------------------------------------------------------------


@bug
def partial_write_filled_with_zeros(put):
    """The rest of a packed block is not fetched."""
    old = "record.slot(state.cache, block)"
    edit(put, planning, "_widened", old, f"{old} if {old}[0] else (0, 0, 0)")


@bug
def shard_awaited_in_a_disk_thread(put):
    """Each fetch takes one of the threads for reads. Simulated ones cannot wait, so it counts."""
    fetch = PackReader.fetch

    async def fetch_in_thread(self, pg, needs):
        disk = self._local.disk
        disk._readers += 1
        try:
            return await fetch(self, pg, needs)
        finally:
            disk._has_read(lambda error: None, None)

    put(PackReader, "fetch", fetch_in_thread)


# -- stripes --------------------------------------------------------------------------------------


@bug
def two_slots_swapped(put):
    """When a slot gets another node, two others change places. Second guard: reads search."""
    edit(put, ShardSearch, "locate", "await self._keepers(found, stripe)", "set()")
    stamp = stripe_placement._stamped

    def stamped(stripe, row, epoch):
        new = stamp(stripe, row, epoch)
        if stripe.changed and new.changed == epoch:
            return replace(new, slots=(row[1], row[0], *row[2:]))
        return new

    put(stripe_placement, "_stamped", stamped)


@bug
def former_node_deletes_early(put):
    """A node deletes its shards as soon as their slot is another's."""
    real = ShardRecovery._count

    async def count(self, group, state):
        found, lacking = await real(self, group, state)
        for name in found.here:
            if found.stripe.slots[name.slot].node != self._gate.node:
                await self._local.disk.write(self.server.store.drop, name)
        return found, lacking

    put(ShardRecovery, "_count", count)


@bug
def too_many_shards_in_one_zone(put):
    """The leader ignores zones. Second guard: so does the check before a pack is stored."""

    def next_stripes(stripes, code, nodes, *more):
        apart = {number: node._replace(zone=str(number)) for number, node in nodes.items()}
        return stripe_placement.next_stripes(stripes, code, apart, *more)

    put(cold_decision, "next_stripes", next_stripes)
    zones = stripe_placement._zones
    put(
        stripe_placement,
        "_zones",
        lambda row, nodes: zones(row, {n: s._replace(zone=str(n)) for n, s in nodes.items()}),
    )

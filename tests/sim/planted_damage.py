"""Bugs that give up a good copy, planted for the damage enumeration; see `test_enumeration.py`.

Where a second guard makes a bug harmless, both are taken out.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.core import metadata_export
from sim.planted_packs import Put, edit
from storaged.cold.page_decoder import PageDecoder
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_recovery import ShardRecovery
from storaged.cold.shards import ShardStore
from storaged.leader import decision
from storaged.membership import membership
from storaged.replica.damage import DamageRecord

IN_ENUMERATION: dict[str, Callable[[Put], None]] = {}


def bug(plant):
    IN_ENUMERATION[plant.__name__] = plant
    return plant


async def _nothing(*_, **__):
    pass


@bug
def wait_for_the_first_node_back(put):
    """Complete nodes wait for one that came back before them, served nothing and died."""
    put(decision, "successors", lambda *_: {})


@bug
def collect_after_an_import(put):
    """After an import, later nodes are refused, and shards that only they name are unlinked."""
    put(ShardStore, "quarantine", ShardStore.drop)
    put(metadata_export, "_hold", lambda *_: None)
    edit(put, membership, "_register_again", "if last is None or", "if True or")


@bug
def repair_only_from_whole_shards(put):
    """One bad page makes a shard worthless, and a drain deletes it unverified."""
    edit(put, PageDecoder, "add", "found = block_digests(memoryview(payload))", "return 1")
    put(ShardClient, "verify", _nothing)


@bug
def count_shards_by_the_map(put):
    """A node does not say which shards it lacks."""
    edit(put, ShardRecovery, "status", '"gaps": gaps', '"gaps": []')


@bug
def record_no_damage(put):
    """What cannot be repaired is forgotten."""
    put(DamageRecord, "add", lambda *_: False)

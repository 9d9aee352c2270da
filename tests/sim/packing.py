"""Packing beside any seed: cold pools, policies that change, and what must hold for packs.

The oracles look at what a power cut may leave of the fake disks: C2 at a pack's first adoption, and
C5 at each drop. C3 follows from S4 and S5.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import contextmanager
from itertools import combinations
from random import Random

import pytest
import trio

from sheepfs.core.cold_records import NO_POOL, ColdPolicy, ColdPoolRecord, PackingRecord
from sheepfs.core.geometry import pg_of
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeWish
from sheepfs.core.splitting import count_of_pack, groups_of_pack
from sheepfs.core.stripe_placement import is_writable, nodes_in
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Op
from sim.machine import HOST
from sim.stored_blocks import all_packs, packs_of_group
from sim.world import DEADLINE_S, PORT
from storaged import daemon
from storaged.cold import galois, group_pass, tiering
from storaged.cold.pack_format import CHUNKS, decode_shard, pool_of_pack
from storaged.cold.packing import rebuild, unpack
from storaged.cold.shard_server import ShardServer
from storaged.cold.shards import ShardName
from storaged.replica import patching
from storaged.replica.packed_requests import PackedRequests
from storaged.store.disk import read_if_good
from storaged.store.format import cluster_hash
from storaged.store.packed import Fetched
from unit.storaged.offline.rescuing import salvage_of

POOLS = (129, 130)
EXPECTED = ("packs", "repacked", "unpacked", "degraded_reads", "partial_writes", "dropped")
"""A run of many seeds that had none of one of these has not tested it."""


class Packing:
    """`adopted`: pack -> its stripe's number, for those that were adopted and not dropped."""

    def __init__(self, world, seed, codes=()):
        self.world, self.rng = world, Random(f"packing {seed}")
        self.codes = codes
        self.services = {}
        self.adopted = {}
        self._seen = Counter()
        self._ever = set()
        self._ended = []
        self._left = None

    @property
    def cluster(self):
        return cluster_hash(self.world.map().cluster)

    def set(self, key, record):
        self.world.etcd.commit(Transaction([], [Put(key, record.encode())]))

    def node_of(self, number):
        """Return the machine that has a node's disk; None if that was replaced."""
        known = self.world.map().nodes.get(number)
        if known is None or number in self.world.gone:
            return None
        return next((n for n in self.world.nodes if known.address == f"{n.name}:{PORT}"), None)

    def seen(self):
        """Count what has happened, in all runs of all daemons."""
        seen = self._seen.copy()
        for services in (*self._ended, *self.services.values()):
            status = services.tiering.status()
            seen.update({name: status[name] for name in EXPECTED if name in status})
        return seen

    # -- driving ------------------------------------------------------------------------------

    async def make_pools(self):
        world = self.world
        await world.wait_nodes()
        fitting = ("2+1", "2+1", "1+2") + (("3+2", "3+2") if len(world.nodes) >= 5 else ())
        for number, code in zip(POOLS, self.codes or self.rng.choices(fitting, k=2), strict=False):
            record = ColdPoolRecord(number, code, compress=self.rng.random() < 0.7)
            world.history.say("-", str(record))
            self.set(world.keys.cold_pool(number), record)

    async def run(self):
        """Pack everything after up to 5 s, and now and then move a disk's data or unpack it."""
        await self.make_pools()
        world, rng = self.world, self.rng
        after_s = rng.choice((0.0, 1.0, 5.0))
        self.set(world.keys.setting("packing"), PackingRecord(False, POOLS[0], after_s))
        for _ in range(8):
            await trio.sleep(rng.expovariate(1 / 10))
            vdi, policy = rng.randint(1, 4), ColdPolicy(rng.choice((*POOLS, NO_POOL)), after_s)
            world.history.say("-", f"VDI {vdi} gets {policy}")
            self.set(world.keys.cold_policy(vdi), policy)

    @contextmanager
    def installed(self):
        packing, world = self, self.world

        class Services(daemon.Services):
            def start(self, nursery):
                if former := packing.services.get(HOST.get().name):
                    packing._ended.append(former)
                packing.services[HOST.get().name] = self
                super().start(nursery)

        world.packing = self
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(daemon, "Services", Services)
            patch.setattr(group_pass, "LEAST_BLOCKS", self.rng.choice((1, 1, 8)))
            patch.setattr(group_pass, "BATCH", self.rng.choice((2, 32)))
            patch.setattr(tiering, "LONGEST_RETRY_S", 10.0)
            for owner, name, oracle in (
                (patching, "put", self._putting),
                (ShardServer, "drop", self._dropping),
                (PackedRequests, "fetch_first", self._fetching),
            ):
                patch.setattr(owner, name, _wrapped(getattr(owner, name), oracle))
            yield

    # -- oracles ------------------------------------------------------------------------------

    def _fail(self, why):
        self.world.history.say("-", why)
        self.world.fail(AssertionError(why))

    def _fetching(self, call, _, client, header, *more):
        self._seen["partial_writes"] += header.op != Op.READ
        return call()

    async def _putting(self, call, store, row, *_):
        await call()
        self._check_new_packs(row.name, store.packs_of(row.name))

    def _check_new_packs(self, oid, packs):
        for pack in set(packs) - self._ever:
            self._ever.add(pack)
            self.adopted[pack] = pg = pg_of(oid, count_of_pack(self.world.map(), pack))
            if missing := self._not_durable(pg, pack):
                self._fail(f"C2: pack {pack:x} is adopted without its shards {missing}")

    def _not_durable(self, pg, pack):
        missing = []
        for index, slot in enumerate(self.world.map().cold[pool_of_pack(pack)].stripes[pg].slots):
            node, path = self.node_of(slot.holder), ShardName(pg, pack, index).path
            if node is None or node.disk in self.world.restored:
                continue
            try:
                outcomes = set(node.disk.after_power_cut(path, 0))
            except FileNotFoundError:
                outcomes = {None}
            if None in outcomes or len(outcomes) > 1:
                missing.append(index)
        return missing

    def _dropping(self, call, _, names):
        dropped = defaultdict(set)
        for pg, pack, _ in names:
            self.adopted.pop(pack, None)
            for group in groups_of_pack(self.world.map(), pg, pack):
                dropped[group].add(pack)
        for (copies, pg), packs in dropped.items():
            groups = self.world.map().pools[copies]
            for node in filter(None, map(self.node_of, groups[pg].sync)):
                named = packs_of_group(node.disk, self.cluster, copies, pg, len(groups), packs)
                if node.is_up and (services := self.services.get(node.name)):
                    named.update(services.replica.store.groups.packs(copies, pg))
                if (lost := packs & named) and node.disk not in self.world.restored:
                    self._fail(f"C5: pack {min(lost):x} is dropped while {node.name} names it")
        return call()

    # -- the state of the whole ---------------------------------------------------------------

    def shard(self, pg, pack, index):
        """Return a shard's file on its slot's node; None if it is not there."""
        slot = self.world.map().cold[pool_of_pack(pack)].stripes[pg].slots[index]
        node = self.node_of(slot.holder)
        return node and read_if_good(node.disk, ShardName(pg, pack, index).path)

    def lacks(self):
        found = self.world.map()
        if len(found.cold) < len(self.codes or POOLS):
            return ["there are no cold pools"]
        nodes = nodes_in(found)
        lacks = [
            f"stripe {number}/{pg} is {stripe}"
            for number, pool in found.cold.items()
            for pg, stripe in enumerate(pool.stripes)
            if not (is_writable(stripe, pool.code, nodes) and all(map(self.node_of, stripe.nodes)))
        ]
        return lacks or [
            f"pack {pack:x} lacks shard {index}"
            for pack, pg in self.adopted.items()
            for index, slot in enumerate(found.cold[pool_of_pack(pack)].stripes[pg].slots)
            if not self.node_of(slot.node).disk.exists(ShardName(pg, pack, index).path)
        ]

    def stored(self):
        """Return the packs of which any node has a shard."""
        disks = (node.disk for node in self.world.nodes if node.disk.exists("packs"))
        return {int(path.rpartition("/")[2][:16], 16) for d in disks for path in d.paths("packs")}

    def named(self):
        """Return the packs that any node's objects name, those in quarantine too."""
        return set().union(*(all_packs(node.disk, self.cluster) for node in self.world.nodes))

    def decoded(self, pg, pack):
        """Return all of a pack, having checked that any k of its shards give each other one."""
        code = self.world.map().cold[pool_of_pack(pack)].code
        files = [self.shard(pg, pack, index) for index in range(code.shards)]
        assert all(files), f"pack {pack:x} lacks shards"
        shards = [decode_shard(self.cluster, pack, *each) for each in enumerate(files)]
        described, payloads = shards[0][0].pack, [payload for _, payload in shards]
        for slots in combinations(range(code.shards), code.data):
            known = {slot: payloads[slot] for slot in slots}
            for slot in set(range(code.shards)) - set(slots):
                assert rebuild(described, slot, known, galois.multiply) == files[slot]
        blocks = {}
        for chunk in filter(described.lengths.__getitem__, range(CHUNKS)):
            slot, start, end = described.locate(chunk)
            blocks |= unpack(described, chunk, payloads[slot][start:end])
        return Fetched(pack, blocks, described.sums)

    async def check(self):
        """No pack is left unnamed, soon; and each one that is left is whole."""
        with trio.move_on_after(DEADLINE_S):
            while garbage := self.stored() - self.named():
                self._remove_awaited_nodes()
                await trio.sleep(1)
        waits = {name: each.tiering.status() for name, each in self.services.items()}
        assert not garbage, f"nothing names {[hex(pack) for pack in garbage]}: {waits}"
        await self.world.wait_whole()

    def _remove_awaited_nodes(self):
        """Do as the status tells an operator, for nodes whose disks were replaced."""
        waits = str([each.tiering.status()["removal_waits"] for each in self.services.values()])
        for number in self.world.gone & self.world.map().nodes.keys():
            if f"node {number} may still use them" in waits:
                self.set(self.world.keys.wish(number), NodeWish(number, removed=True))

    def check_rescue(self, named):
        """Without any m directories, rescue gives of each packed object what it gives with all."""
        found, disks = self.world.map(), [node.disk for node in self.world.nodes]
        everything = salvage_of(disks)
        for oid in sorted(named):
            copies = [copy for each in everything.directories for copy in each.copies(oid)]
            names = [name for copy in copies if copy.sources for name in copy.sources.layers]
            if parities := [
                found.cold[pool_of_pack(n)].code.parity for n in filter(is_pack, names)
            ]:
                expected = everything.object(oid)
                left = salvage_of(self.rng.sample(disks, len(disks) - min(parities))).object(oid)
                assert not expected.lost, f"rescue loses blocks of {oid:x}"
                if self.world.spoiled is None and not self.world.salvaged:
                    assert (left.lost, left.content()) == ([], expected.content()), hex(oid)

    def lend(self, store):
        """Give a store without a daemon all packs that are left."""
        if self._left is None:
            self._left = [self.decoded(pg, pack) for pack, pg in self.adopted.items()]
        return store.packed.lent(self._left)


def _wrapped(method, oracle):
    def call(*arguments):
        return oracle(lambda: method(*arguments), *arguments)

    return call

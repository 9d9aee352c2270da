"""What runs ask of the target and the nodes, and what those that store nothing still look after."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import asynccontextmanager
from socket import gethostname

import pytest

from e2e.soak import slow
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import host_requests, running, state_disks, upkeep
from sheepfs.admin.backup.targets import repository as repositories
from sheepfs.admin.backup.targets import sending, targets
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.verifying import verify
from sheepfs.admin.hypervisor import local_vms
from sheepfs.core.wire import Op
from sheepfs.replication.object_reader import ObjectReader
from storaged.replica.batched_reads import BatchedReads
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, restored
from unit.sheepfs.admin.backup.targets.sites import VM, sites

pytestmark = slow


@pytest.fixture(autouse=True)
def asked(monkeypatch) -> list[str]:
    """The requests to a target that counts as large."""
    requests = []

    def count(owner, name):
        real = getattr(owner, name)

        def counted(self, what, *more):
            requests.append(f"list {what}" if name == "objects" else name)
            return real(self, what, *more)

        monkeypatch.setattr(owner, name, counted)

    for name in ("get", "put", "delete"):
        count(DirectoryStore, name)
    count(repositories.Repository, "objects")
    monkeypatch.setattr(repositories, "_FEW", 0)
    monkeypatch.setattr(sending, "IDLE_CHECK_S", math.inf)
    return requests


@asynccontextmanager
async def scheduled(folder, points: int, every_s=86400, **options):
    """A schedule that has as many points as it keeps, each with its own data."""
    async with sites() as (site, _):
        await targets.add(site.client, "nas", str(folder / "nas"), str(folder / "key"))
        await add(site.client, every_s=every_s, backup="nas", keep=Keep(last=points), **options)
        for number in range(points):
            await site.write(VM, 0, b"%d" % number * 100 * BLOCK)
            await run(site)
        async with targets.opened(site.client, "nas") as repository:
            yield site, repository


async def run(site):
    ended = await running.run_now(site.client, "s")
    assert not ended.errors
    return ended


async def test_a_new_state_disk_takes_few_requests_to_etcd(monkeypatch):
    vms = [host_requests.Saving(key, key, 1) for key in "12345678"]

    async def survey(*_):
        return local_vms.Survey([], "", {vm.local_id: lambda _: b"archive" for vm in vms})

    monkeypatch.setattr(local_vms, "survey", survey)
    async with one_node() as site:
        client, etcd = site.client, site.client.session.store
        assert not await host_requests.save_states(client, gethostname(), vms[:1])
        before = etcd.calls
        assert not await host_requests.save_states(client, gethostname(), vms[1:])
        await state_disks.delete_unused(client, [vm.vm_key for vm in vms])
        assert etcd.calls - before < 46 * len(vms[1:])


async def test_an_idle_run_costs_the_same_however_many_points_are_kept(tmp_path_factory, asked):
    costs = []
    for points in (2, 4):
        async with scheduled(tmp_path_factory.mktemp("site"), points) as (site, repository):
            before = await repository.points()
            asked.clear()
            await run(site)
            await sending.run(site.client, repository, VM)
            costs.append(Counter(asked))
            assert (await repository.points())[:-2] == before[1:]
    assert costs[0] == costs[1]
    assert "list data/" not in costs[0]


async def test_a_large_target_is_swept_only_when_enough_is_forgotten(tmp_path, monkeypatch):
    def counted(self, name):
        manifests[name] += name.endswith(".point")
        return unsealed(self, name)

    monkeypatch.setattr(upkeep, "FEW_POINTS", 0)
    async with scheduled(tmp_path, 6, every_s=43200) as (site, repository):
        manifests, unsealed = Counter(), repositories.Repository.unsealed
        monkeypatch.setattr(repositories.Repository, "unsealed", counted)
        for packs, read in ((7, 4), (8, 4), (6, 7)):
            await site.write(VM, 0, b"%d" % packs * 100 * BLOCK)
            manifests.clear()
            await run(site)
            assert (len(list(tmp_path.glob("nas/data/*/pack-0"))), len(+manifests)) == (packs, read)
            assert len((await repository.listing()).finished) == 6
        assert min((+manifests).values()) == 1
        assert not (await verify(repository)).damaged


@pytest.mark.parametrize("found_by", ["verify", "time", "a change", "a short listing"])
async def test_a_lost_pack_is_still_sent_again(tmp_path, monkeypatch, found_by) -> None:
    async with scheduled(tmp_path, 1, verify_every_s=0) as (site, repository):
        next(tmp_path.glob("nas/data/*/pack-0")).unlink()
        if found_by == "verify":
            await verify(repository)
        elif found_by == "time":
            monkeypatch.setattr(sending, "IDLE_CHECK_S", 1e-6)
        elif found_by == "a change":
            await site.write(VM, 0, b"new")
        else:
            monkeypatch.setattr(repositories, "_FEW", 1000)
        await run(site)
        (point,) = await repository.points()
        assert len(await restored(repository, point)) == 100
        assert not list(tmp_path.rglob("*damaged*"))


async def test_in_time_an_idle_run_frees_space_and_verifies_older_points(tmp_path, monkeypatch):
    async with scheduled(tmp_path, 4, verify_every_s=86400) as (site, _):
        packs = sorted(tmp_path.glob("nas/data/*/pack-0"))
        packs[2].write_bytes(packs[2].read_bytes()[::-1])
        assert not (await run(site)).damage
        monkeypatch.setattr(upkeep, "IDLE_CHECK_S", 0)
        assert "damaged points (1)" in (await run(site)).damage
        assert [pack.exists() for pack in packs] == [False, False, True, True]


async def test_scattered_blocks_are_read_together(tmp_path, monkeypatch) -> None:
    async def counted(self, oid, offset, length):
        lengths.append(length)
        return await fetch(self, oid, offset, length)

    async with scheduled(tmp_path, 1) as (site, repository):
        await site.write(VM, 100 * BLOCK - 1, b"x")
        await site.resize(VM, 300 * BLOCK)
        blocks = (bytes([n * (n % 2)]) * BLOCK for n in range(200))
        await site.write(VM, 100 * BLOCK, b"".join(blocks))
        node = site.node
        reads = BatchedReads(node.replica, lambda: node.server.traffic.read, node.cluster.nursery)
        node.server.handlers[Op.READS] = reads.handle
        lengths, fetch = [], ObjectReader.fetch
        monkeypatch.setattr(ObjectReader, "fetch", counted)
        assert (await sending.run(site.client, repository, VM)).data == 101 * BLOCK
        assert BLOCK not in lengths
        assert not (await verify(repository)).damaged

"""Cold pools in the console."""

from dataclasses import replace

import pytest

from fakes.memory_console import MAP, memory_console
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.base.records import ColdSpace, Protection
from sheepfs.admin.cold import pools, space
from sheepfs.admin.platforms import console_users
from sheepfs.core.cold_records import ColdPolicy, ColdPoolRecord
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe

GIB = 1 << 30
STRIPE = Stripe(7, tuple(Slot(n, is_filled=True) for n in MAP.nodes))


@pytest.fixture
async def console(monkeypatch):
    async def measure(*_):
        return ColdSpace(GIB, 3 * GIB, 0, 6 * GIB, 6 * GIB, Protection(1, 1)), 0

    async def nobody(*_):
        return {}

    monkeypatch.setattr(console_users, "_COST", 2)
    monkeypatch.setattr(space, "measure", measure)
    monkeypatch.setattr(pools, "ask_running", nobody)
    async with memory_console() as found:
        await found.catalog.vdis.create("vm1.raw", 8 * GIB, 3)
        yield found


async def add_pool(console):
    await put(console.etcd, KEYS.cold_pool(129), ColdPoolRecord(129, "2+1", "archive").encode())
    cold = {129: ColdPool(Code(2, 1), (STRIPE,) * 4)}
    await put(console.etcd, KEYS.map, replace(MAP, epoch=8, cold=cold).encoded)


async def test_nothing_shows_without_a_pool(console):
    user = await console.user()
    for path in ("/disks/2", "/hosts"):
        page = await user.get(path)
        assert page.status == 200
        assert "cold" not in page.text.lower()


async def test_pools_and_a_disks_figures_show_and_its_policy_is_set(console):
    await add_pool(console)
    user = await console.user()
    assert "archive 2+1 any 1 host" in (await user.get("/hosts")).text
    page = await user.get("/disks/2")
    for words in ("no policy", "1 GiB replicated", "3 GiB packed", "50% less", "Survives 1 host"):
        assert words in page.text
    page = await user.send("/disks/2", what="cold", pool="archive", after="7d")
    assert "Cold policy packed into archive after 7" in page.text
    assert (await user.send("/disks/2", what="cold", pool="other")).status == 422


async def test_the_overview_names_a_policy_without_a_pool(console):
    await add_pool(console)
    await put(console.etcd, KEYS.cold_policy(2), ColdPolicy(130).encode())
    user = await console.user()
    assert "does not exist: vm1.raw" in (await user.get("/")).text

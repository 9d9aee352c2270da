"""The console shows the quotas that concern a folder, and explains a refusal."""

from e2e.soak import slow
from fakes.memory_console import memory_console
from sheepfs.admin.platforms import console_users

GIB = 1 << 30


@slow
async def test_quotas_are_shown_and_enforced(monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as console:
        await console.catalog.entries.create_missing("team/a")
        await console.catalog.vdis.create("team/a/vm1.raw", 2 * GIB, 3)
        await console.catalog.quotas.set("team", 2 * GIB, 5)
        alice = await console.user()
        for address in ("/disks", "/disks?in=team/a"):
            assert "team full 2 GiB of 2 GiB 0 of 5" in (await alice.get(address)).text
        assert "Quotas" not in (await alice.get("/disks?in=team2")).text
        page = await alice.send("/disks", name="team/vm2", size="1G", copies="3")
        assert page.status == 422
        assert "this needs 1 GiB more" in page.text

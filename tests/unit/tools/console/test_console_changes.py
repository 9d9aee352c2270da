"""What the console does to disks, on simulated clusters; and who it knows."""

from __future__ import annotations

import io
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from console.changes import OF_DISKS, Desk, Later, find_disk
from console.outlook import Disks
from console.pages import Relative, family
from fakes.memory_console import no_cluster
from fakes.sheepctl_bench import Bench
from sheepfs.admin.base.session import Session
from sheepfs.admin.disks.steps import all_vdis
from sheepfs.admin.platforms import console_users as users
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import HeldElsewhereError, UsageError
from sheepfs.metadata.etcd import Etcd
from sheepfs.runtime.callbacks import read_bytes
from sim.two_hosts import Two, tell_two

MIB = 1 << 20


def test_a_disk_in_use_on_another_host_grows_and_is_snapshot_and_cloned() -> None:
    async def story(two: Two) -> None:
        catalog = two.other.catalog

        @asynccontextmanager
        async def connect() -> AsyncIterator[Cluster]:
            yield two.other

        store = cast("Etcd", catalog.store)
        session = Session(store, catalog.keys, catalog, await catalog.config())
        desk = Desk(session, connect, no_cluster)

        async def do(what: str, **form: str) -> str:
            disk = await find_disk(session, two.vdi)
            done = await OF_DISKS[what](desk, disk, form)
            return (await done.do(lambda *_: None) if isinstance(done, Later) else done).text

        assert await do("snapshot", tag="a") == "took the snapshot v1@a.raw"
        await two.write(b"b")
        (taken,) = await catalog.snapshots.of(two.vdi)
        for name, source, data in (("old", taken.record.id, b"a"), ("new", two.vdi, b"b")):
            assert f"as {name}.raw" in await do("clone", name=name, source=str(source))
            record, _ = await catalog.vdis.get(f"{name}.raw")
            async with two.other.opened(record.id) as opened:
                assert await read_bytes(opened, 0, 1) == data
        assert await do("grow", size="24M") == "resized v1.raw to 24 MiB"
        assert await do("grow", size="+8M") == "resized v1.raw to 32 MiB"
        assert (await catalog.vdis.get("v1.raw"))[0].size == 32 * MIB
        with pytest.raises(UsageError, match="would lose the data"):
            await do("grow", size="16M")
        for refused in ({"what": "delete"}, {"what": "rollback", "source": str(taken.record.id)}):
            with pytest.raises(HeldElsewhereError):
                await do(**refused)
        told = "limited v1.raw to 500 reads and writes/s and 50 MiB/s"
        assert await do("limit", iops="500", bandwidth="50M") == told
        assert two.volume.throttle is not None
        assert await do("limit") == "removed the limits of v1.raw"
        assert two.volume.throttle is None
        assert await do("copies", copies="2") == "changed v1.raw to 2 copies"
        assert (await catalog.vdis.get("v1.raw"))[0].copies == 2
        await do("snapshot", tag="b")
        disks = Disks(await all_vdis(catalog), await catalog.snapshots.all(), ())
        assert [(one.branch.name, one.depth) for one in family(disks, two.vdi)][:2] == [
            ("v1@a.raw", 0),
            ("old.raw", 1),
        ]
        assert lines(family(disks, two.vdi))[-1] == "v1.raw"

    def lines(found: list[Relative]) -> list[str]:
        return [one.branch.name for one in found if one.depth == 0]

    tell_two(story)


def test_users_are_let_in_listed_and_deleted(
    sheepctl: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(users, "_COST", 2)
    assert "No users yet" in sheepctl.good("console user list").out
    made = sheepctl.good("console user create alice --json").json
    assert len(made["password"]) == 20
    assert "there is a user alice" in sheepctl.bad(1, "console user create alice")
    assert "use up to 64 letters" in sheepctl.bad(2, "console user create a/b")
    for password, code in (("short", 2), ("long enough", 0)):
        monkeypatch.setattr(sys, "stdin", io.StringIO(f"{password}\n"))
        line = "console user create wall --read-only --password"
        if code:
            assert "10 to 200" in sheepctl.bad(code, line)
        else:
            assert password not in sheepctl.good(line).out
    listed = sheepctl.good("console user list --json")
    assert [(user["name"], user["read_only"]) for user in listed.json] == [
        ("alice", False),
        ("wall", True),
    ]
    assert made["password"] not in listed.out
    sheepctl.good("console user delete alice")
    assert "no user" in sheepctl.bad(1, "console user delete alice")
    assert sheepctl.good("console user list --names").out == "wall\n"

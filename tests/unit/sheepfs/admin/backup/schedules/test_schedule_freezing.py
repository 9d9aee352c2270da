"""Finding and freezing guests, with a fake agent and the test driver built into virsh."""

import json
import socket
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import pytest
import trio

from fakes.guest_agent import running
from fakes.waiting import DEADLINE_S
from harness.prerequisites import needs
from sheepfs.admin.backup.schedules import freezing, manage, status, taking
from sheepfs.admin.backup.schedules.freezing import FREEZE, Freezer
from sheepfs.admin.backup.schedules.records import FrozenRecord
from sheepfs.admin.backup.schedules.running import run_now
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor import guests
from sheepfs.admin.hypervisor.guest_agent import Frozen, GuestAgentError
from sheepfs.admin.hypervisor.guests import Guest, Hypervisor
from sheepfs.admin.services.scheduler import Scheduler
from sheepfs.cluster.snapshots import Snapshots
from sheepfs.core.errors import UsageError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RequestRecord
from unit.sheepfs.admin.backup.schedules.scheduling import add, held, keys_of_problems, tags, until
from unit.sheepfs.admin.simulated import MIB, simulated


def test_a_disk_belongs_to_the_socket_with_the_longest_name(tmp_path):
    for name in ("vm1", "vm1-b", "100"):
        (tmp_path / f"{name}.qga").touch()
    names = ["vm1.raw", "vm1-data.raw", "vm1-b-data.raw", "vm10.raw", "images/100/a.raw"]
    found = Hypervisor(agents=str(tmp_path)).with_sockets([SimpleNamespace(name=n) for n in names])
    assert {guest.name: [disk.name for disk in disks] for guest, disks in found.items()} == {
        "vm1": ["vm1.raw", "vm1-data.raw"],
        "vm1-b": ["vm1-b-data.raw"],
        "100": ["images/100/a.raw"],
    }


@pytest.mark.trio
async def test_a_guest_that_was_left_frozen_is_thawed_unless_it_has_ended(tmp_path):
    hypervisor, guest = Hypervisor(), Guest("vm1", socket=str(tmp_path / "a"))
    await hypervisor.thaw(guest)
    with pytest.raises(GuestAgentError, match="no QEMU"):
        await hypervisor.ping(guest)
    async with running(tmp_path / "a") as agent:
        agent.frozen = True
        await hypervisor.thaw(guest)
        async with hypervisor.frozen(guest):
            assert agent.frozen
        assert agent.commands == ["thaw", "freeze", "thaw"]


@pytest.mark.trio
async def test_a_proxmox_guest_is_found_and_its_socket_is_shared(tmp_path, monkeypatch):
    monkeypatch.setattr(guests, "PROXMOX_AGENTS", str(tmp_path))
    hypervisor, path = Hypervisor(agents=str(tmp_path / "none")), tmp_path / "100.qga"
    own = [SimpleNamespace(name=f"{at}images/100/vm-100-disk-0.raw") for at in ("", "fast/")]
    others = [SimpleNamespace(name=n) for n in ("100/images/101/a.raw", "100/a.raw", "100.raw")]
    guest = Guest("100", socket=str(path))
    async with running(path) as agent:
        assert hypervisor.with_sockets(own + others) == {guest: own}
        assert await hypervisor.socket_for(own) == str(path)
        with pytest.raises(GuestAgentError, match="no single guest agent"):
            await hypervisor.socket_for(own + others)

        async with hypervisor.frozen(guest):
            with trio.fail_after(DEADLINE_S):
                while agent.clients:
                    await trio.lowlevel.checkpoint()

        agent.frozen = True  # By Proxmox VE, for a backup.
        with pytest.raises(GuestAgentError, match="another program"):
            await hypervisor.socket_for(own)
        assert (agent.frozen, agent.commands) == (True, ["freeze", "thaw"])


@needs("virsh")
@pytest.mark.parametrize("pool", ["vdis", "--Bob's disks; new"])
async def test_a_domain_has_its_files_and_its_volumes(tmp_path, pool):
    def domain(name, *sources):
        devices = "".join(
            f"<disk type='{source.partition('=')[0]}'><source {source}/>"
            f"<target dev='vd{letter}'/></disk>"
            for letter, source in zip("abc", sources, strict=False)
        )
        return f"""<domain type='test'><name>{name}</name><memory>1024</memory>
            <uuid>{name * 32}</uuid><os><type>hvm</type></os><devices>{devices}</devices>
            </domain>"""

    def disk(name):
        (file := tmp_path / name).touch()
        return SimpleNamespace(name=name, id=file.stat().st_ino, held_by=f"host:1:{tmp_path}")

    (tmp_path / "node.xml").write_text(f"""<node>
        {domain("1", f'file="{tmp_path}/a"', f'volume="b" pool="{pool}"')}
        {domain("2", 'volume="d" pool="gone"', 'volume="d" pool="other"')}
        {domain("3", f'volume="c" pool="{pool}"')}
        <pool type='dir'><name>{pool}</name><target><path>{tmp_path}</path></target></pool>
        <pool type='dir'><name>other</name><target><path>{tmp_path}/other</path></target></pool>
        </node>""")
    found = await Hypervisor(f"test://{tmp_path}/node.xml").in_libvirt([*map(disk, "abcd")])
    assert {guest.name: [each.name for each in its] for guest, its in found.items()} == {
        "1": ["a", "b"],
        "3": ["c"],
    }


@pytest.mark.parametrize(
    ("script", "told"),
    [("", "cannot be run"), ("echo error: no >&2; exit 1", "^libvirt: no$"), ("echo '<'", "XML")],
)
async def test_a_virsh_that_fails_is_told(tmp_path, monkeypatch, script, told):
    monkeypatch.setenv("PATH", str(tmp_path))
    if script:
        (tmp_path / "virsh").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "virsh").chmod(0o755)
    with pytest.raises(GuestAgentError, match=told):
        await Hypervisor("test:///default").in_libvirt([])


@simulated
async def test_requests_and_records_that_no_service_wrote_do_nothing(client, two):
    thawed, keys = [], client.session.keys

    async def thaw(guest):
        thawed.append(guest.uuid or guest.socket)

    freezer = Freezer(client, "ours", SimpleNamespace(thaw=thaw))
    for more in ({}, {"disks": "["}, {"disks": "1"}):
        request = RequestRecord(FREEZE, {"schedule": "s", "tag": "t", **more})
        with pytest.raises(UsageError, match="invalid"):
            await freezer.serve("ours", request, None)
    for at, where in enumerate([("1-a", ""), ("1; list", ""), ("", "a.qga"), ("", "a.qmp")]):
        record = FrozenRecord(socket.gethostname(), "dead", "vm", *where)
        await client.session.store.commit(
            Transaction([], [Put(f"{keys.frozen}{at}", record.encode())])
        )
    await freezer.thaw_leftovers()
    assert thawed == ["1-a", "a.qga"]
    assert not await keys_of_problems(client)


@simulated
async def test_a_guest_whose_snapshot_hangs_is_thawed_and_tried_again(client, two):
    take, events = snapshots.take, []

    async def hanging(client, group):
        if two.vdi in group:
            events.append("hang")
            await trio.sleep_forever()
        return await take(client, group)

    @asynccontextmanager
    async def frozen(guest):
        events.append(f"freeze {guest.name}")
        yield Frozen(0)
        events.append("thaw")

    hypervisor = SimpleNamespace(
        with_sockets=lambda disks: {Guest(disk.name): [disk] for disk in disks},
        ping=lambda _: trio.lowlevel.checkpoint(),
        frozen=frozen,
    )
    ids = json.dumps([two.vdi, (await vdis.create(client, "v2.raw", MIB)).id])
    request = RequestRecord(FREEZE, {"schedule": "s", "tag": "t", "disks": ids})
    with pytest.MonkeyPatch.context() as patch, trio.fail_after(20):
        patch.setattr(snapshots, "take", hanging)
        patch.setattr(freezing, "GROUP_S", 3)
        patch.setattr(freezing, "MAX_FROZEN_S", 3)
        assert await Freezer(client, "ours", hypervisor).serve("ours", request, None)
    assert events == ["freeze v1.raw", "hang", "thaw", "hang", "freeze v2.raw", "thaw"]
    assert (await tags(client, "v2.raw"), await keys_of_problems(client)) == (["t"], [])


async def beside_a_slow_disk(client, two, known, **options):
    """Return the groups that exist after 20 s in which a1 hangs, those at the end, and the run."""
    snapshot, freezers, may_end = Snapshots.snapshot, status.freezers, trio.Event()

    async def slow(self, volume, *more):
        if volume.name == "a1.raw":
            await may_end.wait()
        await snapshot(self, volume, *more)

    async def groups():
        found = {}
        for each in await client.catalog.snapshots.all():
            found.setdefault(each.mod_revision, []).append(each.file[0])
        return sorted("".join(sorted(each)) for each in found.values())

    async def on_its_host(client):
        host = (await vdis.get(client, "a1.raw")).held_by.partition(":")[0]
        return dict.fromkeys(await freezers(client), host)

    async def nothing(_):
        return {}

    hypervisor = SimpleNamespace(
        with_sockets=lambda disks: {Guest(g): [d for d in disks if d.name[0] == g] for g in known},
        libvirt=guests.LIBVIRT,
        in_libvirt=nothing,
        ping=nothing,
        frozen=lambda _: nullcontext(Frozen(0)),
    )
    await add(client, patterns=["[abc]*"], every_s=300 * 86400, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Snapshots, "snapshot", slow)
        patch.setattr(status, "freezers", on_its_host)
        names = [f"{guest}{n}.raw" for guest in "abc" for n in "12"]
        async with held(client, two, names), trio.open_nursery() as service:
            service.start_soon(Scheduler(client, hypervisor).run)
            await until(lambda: freezers(client))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_now, client, "s")
                await trio.sleep(20)
                early = await groups()
                may_end.set()
            service.cancel_scope.cancel()
    return early, await groups(), (await manage.get(client, "s")).run


@simulated
async def test_a_slow_disk_holds_up_only_its_guest(client, two):
    early, late, run = await beside_a_slow_disk(client, two, "ab")
    assert (early, late, run.errors) == (["bb", "cc"], ["aa", "bb", "cc"], {})
    assert [taking.APART in each for each in run.warnings.values()] == [True] * 6


@simulated
async def test_a_slow_disk_holds_up_only_its_frozen_guest(client, two):
    early, late, run = await beside_a_slow_disk(client, two, "ab", freeze=True)
    assert (early, late, run.errors) == (["bb", "cc"], ["aa", "bb", "cc"], {})
    assert list(run.warnings) == ["c1.raw", "c2.raw"]


@simulated
async def test_disks_of_unknown_guests_stay_with_a_slow_one(client, two):
    early, late, run = await beside_a_slow_disk(client, two, "")
    assert (early, late, run.errors, run.warnings) == ([], ["aabbcc"], {}, {})

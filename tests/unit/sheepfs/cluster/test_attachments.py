"""The lease of a mount, on an etcd in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from typing import cast

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.attachments import LEASE_TTL_S, PATIENCE_S, Attachments
from sheepfs.cluster.connecting import fetch_map
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import HeldElsewhereError, UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.records import Purpose
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.store import LeaseKeeper
from sheepfs.net.router import Router
from sheepfs.runtime.journal import HELD, Journal, create_file
from sheepfs.volume.volume import Volume
from storaged.membership.membership import ensure_config

KEYS = Keys("test")


class Open:
    """What a mount knows of a VDI that it holds, as far as its lease is concerned."""

    attachment = None
    name = "vm"


@asynccontextmanager
async def holding(
    etcd: FakeEtcd, volumes: list[Open], journal: int = -1, owner: str = "host:1:/mnt"
) -> AsyncIterator[Attachments]:
    """Be a process of a mount; `journal` is the file that the next one of it goes on with."""
    config = await ensure_config(etcd, KEYS, 8)
    router = Router(config.cluster, lambda: fetch_map(etcd, KEYS))
    router.take_map(ClusterMap(1, config.cluster, pools={3: ()}))
    async with trio.open_nursery() as nursery:
        yield Attachments(
            Catalog(etcd, KEYS), router, owner, nursery,
            lambda: cast(list[Volume], volumes), lambda: None, Journal(journal),
        )  # fmt: skip
        nursery.cancel_scope.cancel()


async def test_an_attach_with_a_lease_that_has_just_ended_gets_another(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    volumes: list[Open] = []
    async with holding(fake_etcd, volumes) as held:
        first = await held.lease()
        catalog = Catalog(fake_etcd, KEYS)
        one, two = [await catalog.vdis.create(name, 1 << 20) for name in ("one", "two")]
        volumes.append(Open())
        volumes[0].attachment = await held.attach(one.id)  # type: ignore[assignment]
        fake_etcd.server.revoke(first.lease)
        # Long before the mount's next renewal.
        began = trio.current_time()
        attachment = await held.attach(two.id)
        assert trio.current_time() - began < LEASE_TTL_S / 10
        assert fake_etcd.server.keys[KEYS.lock(two.id)].lease == (await held.lease()).lease
        assert first.lost.is_set()
        assert not attachment.lost.is_set()
        with trio.fail_after(LEASE_TTL_S):
            while KEYS.lock(one.id) not in fake_etcd.server.keys:
                await trio.sleep(0.01)
        await trio.sleep(3 * LEASE_TTL_S)
        assert {KEYS.lock(one.id), KEYS.lock(two.id)} <= fake_etcd.server.keys.keys()


async def test_an_attach_waits_while_one_lease_after_the_other_ends(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    async with holding(fake_etcd, []) as held:
        vdi = (await Catalog(fake_etcd, KEYS).vdis.create("vm", 1 << 20)).id
        leases: list[LeaseKeeper] = []
        for _ in range(3):
            leases.append(await held.lease())
            fake_etcd.server.revoke(leases[-1].lease)
            await held.attach(vdi)
            fake_etcd.server.revoke((await held.lease()).lease)
        assert KEYS.lock(vdi) not in fake_etcd.server.keys
        await held.attach(vdi)
        assert KEYS.lock(vdi) in fake_etcd.server.keys


async def test_an_attach_whose_lease_ends_before_it_is_complete_begins_again(
    fake_etcd: FakeEtcd, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with holding(fake_etcd, []) as held:
        catalog = Catalog(fake_etcd, KEYS)
        vdi = (await catalog.vdis.create("vm", 1 << 20)).id
        first = await held.lease()

        async def fence(vdi: int, token: int) -> None:
            fake_etcd.server.revoke(first.lease)

        monkeypatch.setattr(held, "_fence", fence)
        with trio.fail_after(1):
            await held.attach(vdi)
        assert fake_etcd.server.keys[KEYS.lock(vdi)].lease != first.lease


@pytest.mark.parametrize("has_lease", [False, True])
async def test_an_etcd_that_went_back_refuses_an_attach_at_once(
    fake_etcd: FakeEtcd, autojump_clock: MockClock, has_lease: bool
) -> None:
    async with holding(fake_etcd, []) as held:
        if has_lease:
            await held.lease()
        older = fake_etcd.server.save()
        vdi = (await Catalog(fake_etcd, KEYS).vdis.create("vm", 1 << 20)).id
        fake_etcd.server.restore(older)
        for _ in range(2):
            with trio.fail_after(1), pytest.raises(WentBackError):
                await held.attach(vdi)
        assert fake_etcd.server.revision == older.revision


@pytest.mark.parametrize(("lease_s", "takes_s"), [(0, 8), (0, 33), (40, 48), (0, 1000)])
async def test_a_program_outwaits_a_resync_that_is_slow_to_give_way(
    fake_etcd, autojump_clock, nursery, monkeypatch, lease_s, takes_s
):
    vdi = (await Catalog(fake_etcd, KEYS).vdis.create("vm", 1 << 20)).id
    async with holding(fake_etcd, [], owner="busy:2:/mnt") as busy, holding(fake_etcd, []) as held:
        resync = await busy.attach(vdi, Purpose.RESYNC)

        async def let_go():
            await trio.sleep(takes_s)
            await busy.detach(resync, resync.record, clean=False, dropped=False)

        async def late_lease(lease=held.lease):
            await trio.sleep_until(began + lease_s)
            return await lease()

        began = trio.current_time()
        monkeypatch.setattr(held, "lease", late_lease)
        nursery.start_soon(let_go)
        with trio.fail_after(60):
            with pytest.raises(HeldElsewhereError) if takes_s > 60 else nullcontext():
                await held.attach(vdi)


async def leave_in_order(etcd: FakeEtcd, journal: int) -> int:
    """Hold a VDI, and leave it to the next process of the mount."""
    vdi = (await Catalog(etcd, KEYS).vdis.create("vm", 1 << 20)).id
    async with holding(etcd, [], journal) as held:
        attachment = await held.attach(vdi)
        attachment.journal.change({HELD: {str(vdi): {"map": attachment.record.map}}})
        held.is_leaving = True
        await held.detach(attachment, attachment.record, clean=True, dropped=False)
        await held.end()
    return vdi


@pytest.mark.parametrize("is_ended", [False, True], ids=["fails", "is cancelled"])
async def test_what_the_former_process_held_is_held_after_an_attach_that_came_to_nothing(
    fake_etcd: FakeEtcd,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    is_ended: bool,
) -> None:
    file = create_file()
    vdi = await leave_in_order(fake_etcd, file)

    async def fence(vdi: int, token: int) -> None:
        if is_ended:
            await trio.sleep_forever()
        raise UnreachableError("node 3 does not answer")

    async with holding(fake_etcd, [], file) as held:
        monkeypatch.setattr(held, "_fence", fence)
        with trio.move_on_after(1), pytest.raises(UnreachableError):
            await held.attach(vdi)
        assert KEYS.lock(vdi) in fake_etcd.server.keys
    async with holding(fake_etcd, [], file) as held:
        assert (await held.attach(vdi)).was_clean


async def wait_free(etcd: FakeEtcd, vdi: int) -> None:
    """Wait until others can have a VDI."""
    with trio.fail_after(LEASE_TTL_S):
        while KEYS.lock(vdi) in etcd.server.keys:
            await trio.sleep(0.1)


async def test_a_vdi_that_was_being_let_go_when_the_mounts_process_died_does_not_stay_locked(
    fake_etcd: FakeEtcd, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, catalog = create_file(), Catalog(fake_etcd, KEYS)
    one, two = [(await catalog.vdis.create(name, 1 << 20)).id for name in ("one", "two")]
    async with holding(fake_etcd, [], file) as held:
        await held.attach(two)
        attachment = await held.attach(one)

        async def killed(*arguments: object, **options: object) -> None:
            await trio.sleep_forever()

        monkeypatch.setattr(attachment, "detach", killed)
        with trio.move_on_after(1):
            await held.detach(attachment, attachment.record, clean=True, dropped=False)
    async with holding(fake_etcd, [], file) as held:
        assert held.held_before() == [two]
        await held.attach(two)
        await wait_free(fake_etcd, one)
        assert KEYS.lock(two) in fake_etcd.server.keys


@pytest.mark.parametrize("is_wanted", [False, True])
async def test_a_vdi_stays_locked_after_an_etcd_outage_only_if_it_is_attached(
    fake_etcd: FakeEtcd, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, is_wanted: bool
) -> None:
    vdi = (await Catalog(fake_etcd, KEYS).vdis.create("vm", 1 << 20)).id
    async with holding(fake_etcd, []) as held:
        await held.lease()
        fence = held._fence

        async def fail(vdi: int, token: int) -> None:
            fake_etcd.partition()
            monkeypatch.setattr(held, "_fence", fence)

        monkeypatch.setattr(held, "_fence", fail)
        with pytest.raises(UnreachableError):
            await held.attach(vdi)
        assert KEYS.lock(vdi) in fake_etcd.server.keys
        fake_etcd.heal()
        if is_wanted:
            attachment = await held.attach(vdi)
            await trio.sleep(LEASE_TTL_S)
            assert await attachment.is_locked()
        else:
            await wait_free(fake_etcd, vdi)


async def test_a_layer_is_frozen_once_though_the_answer_is_lost(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    async with holding(fake_etcd, []) as held:
        catalog = Catalog(fake_etcd, KEYS)
        vdi = (await catalog.vdis.create("vm", 1 << 20)).id
        upcoming = (await catalog.vdis.update(vdi, lambda r: replace(r, next=r.layer + 512))).next
        attachment = await held.attach(vdi)
        for _ in range(2):
            fake_etcd.lose_next_reply()
            await held.freeze_former(attachment)
            _, record, _ = await catalog.vdis.find(vdi)
            assert (record.layer, record.next) == (upcoming, 0)
        assert [family for family, _ in await catalog.reclaim.all()] == [record.family]


async def test_a_mount_waits_a_moment_for_a_command_that_holds_a_vdi(fake_etcd, autojump_clock):
    async with (
        holding(fake_etcd, []) as mount,
        holding(fake_etcd, [], owner="host:2:sheepctl") as command,
        trio.open_nursery() as nursery,
    ):
        vdi = await Catalog(fake_etcd, KEYS).vdis.create("vm", 1 << 20)
        attachment = await command.attach(vdi.id, Purpose.WORK)
        nursery.start_soon(mount.attach, vdi.id)
        await trio.sleep(PATIENCE_S / 2)
        await command.detach(attachment, attachment.record, clean=True, dropped=False)

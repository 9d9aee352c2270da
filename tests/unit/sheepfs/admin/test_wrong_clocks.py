"""A host with a wrong clock ends no protection, and hides no missing backup."""

import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak
from sheepfs.admin.backup.schedules import running
from sheepfs.admin.backup.state import ages
from sheepfs.admin.backup.state.records import ScheduleRecord
from sheepfs.admin.base import clocks
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.core.errors import SnapshotProtectedError
from sheepfs.core.export_record import ExportsRecord
from sheepfs.metadata.clocks import disagreement
from sim.world import HOST
from unit.sheepfs.admin.backup.schedules.scheduling import add, keys_of_problems
from unit.sheepfs.admin.simulated import MIB, simulated

DAY = 86400


@contextmanager
def own_clock(offset_s):
    """Set the clock of the test's own host, but not those of the nodes."""
    right, here = time.time, HOST.get()
    with patch.object(time, "time", lambda: right() + offset_s * (HOST.get() is here)):
        yield


def test_one_node_that_differs_is_enough_and_silence_proves_nothing():
    assert not disagreement({1: 40.0, 2: None})
    assert "behind that of node 3" in disagreement({1: 0.0, 2: 0.0, 3: DAY})
    assert "no node answers" in disagreement({1: None})


@simulated
async def test_a_wrong_clock_ends_no_final_protection(client, two):
    await vdis.create(client, "db.raw", MIB)
    kept = (await snapshots.create(client, "db.raw", "kept")).name
    await snapshots.protect(client, kept, until=time.time() + 3, final=True)
    assert not await clocks.disagreement(client)
    for offset_s in (40 * DAY, -40 * DAY, -60):
        with own_clock(offset_s):
            assert bool(await clocks.disagreement(client)) == (offset_s != -60)
            with pytest.raises(SnapshotProtectedError):
                await snapshots.unprotect(client, kept)
            with pytest.raises(SnapshotProtectedError):
                await snapshots.delete(client, kept)
            with pytest.raises(SnapshotProtectedError):
                await vdis.delete(client, "db.raw", with_snapshots=True)
    await trio.sleep(3)
    await snapshots.delete(client, kept)


@in_soak
@simulated
async def test_a_run_in_the_future_is_reported_and_stops_no_later_run(client, two):
    await add(client)
    with own_clock(400 * DAY):
        await running.run_now(client, "s")
    assert "schedule:s:clock" in await keys_of_problems(client)
    assert await running.run_if_due(client, "s")
    assert "schedule:s:clock" not in await keys_of_problems(client)


@simulated
async def test_a_disk_made_in_the_future_is_missed_without_a_backup(client, two):
    with own_clock(400 * DAY):
        await vdis.create(client, "db.raw", MIB)
    (age,) = await ages.read(client, {"s": ScheduleRecord("db", at="02:00", backup="t")})
    assert age.is_overdue(time.time() + 2 * DAY)


def test_an_export_in_the_future_does_not_count_as_recent():
    assert ExportsRecord(1, 400 * DAY).status(DAY)["export_overdue"]

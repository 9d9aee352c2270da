"""The cluster's part in `sheepctl drive encrypt`, on three simulated hosts with one drive each.

tests/unit/tools/sheephost/procedures/test_drive_encrypt.py has the host's part.
"""

from pathlib import Path

import pytest
import trio

from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from fakes.machine import FakeMachine
from sheepfs.admin.base.session import Address
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheephost.drives.drive_sealing import Encryption
from sheephost.plan import unfinished
from sheephost.plan.cluster_view import ClusterView
from sheephost.procedures import drive_encrypt
from sheephost.procedures.restart import HostRestart
from sim.machine import HOST
from sim.truth.story import DATA, tell

pytestmark = slow
PLACE = Path("/var/lib/sheepfs/disk1")


@pytest.fixture
def machine(tmp_path):
    return FakeMachine(tmp_path, name="host3", address="").install()


@pytest.fixture
def play(machine):
    """Run a story about the drive of host3. Stopping it also stops those in `victims`."""

    def play(story, victims=()):
        async def on_host3(site, admin, file):
            drive = site.hosts[2].drives[0]

            async def stop():
                for each in (drive, *(site.hosts[n].drives[0] for n in victims)):
                    each.kept_down += 1
                    await each.stop()

            def start(_):
                drive.kept_down = 0

            machine.answers["systemctl start"] = start
            HOST.set(site.hosts[2]._unit)
            async with admin.session() as session, trio.open_nursery() as nursery:
                machine.answers["systemctl stop"] = lambda _: nursery.start_soon(stop)
                await story(site, session, file)
            await file.write(0, DATA, dsync=True)

        outcome = tell(on_host3, watches_health=False)
        assert not outcome.problem, outcome.problem

    return play


def conversion_on(machine, host, session):
    old = NodeRecord(host.drives[0].node, "", host=host.name)
    return drive_encrypt.Conversion(machine, session, Address("", ""), old, Encryption(True))


async def departure(conversion, session):
    return await conversion._plan_departure(await ClusterView.read(session), PLACE)


def test_a_guest_writes_on_while_a_drive_is_erased_and_filled_again(play, machine):
    async def story(site, session, file):
        drive, conversion = site.hosts[2].drives[0], conversion_on(machine, site.hosts[2], session)
        plan, old = await departure(conversion, session), drive.node
        assert "ONE COPY FEWER" in plan.warnings[0], plan
        async with conversion.running():
            for step in plan.steps:
                await step.do()
            assert old not in site.map().nodes
            await file.write(0, DATA, dsync=True)
            await trio.sleep(unfinished.LEASE_S + 1)
            restart = HostRestart(machine, session, "host1", 1, everything=False)
            assert "`sheepctl drive encrypt` on host3" in await restart._take_turn()
        second = conversion_on(machine, site.hosts[1], session)
        other = await departure(second, session)
        assert "lack copies already" in other.refusals[0]

        size_bytes, drive.disk = drive.disk.capacity, FaultyDisk()
        drive.disk.capacity, drive.kept_down = size_bytes, 0
        site.gone.add(old)
        await drive_encrypt._wait_well(machine, session, old + 1)
        assert all(drive.node in group.sync for group in site.map().pools[3])
        assert not (await departure(second, session)).refusals

    play(story)


def test_a_node_comes_back_if_another_fails_as_it_stops(play, machine):
    async def story(site, session, _file):
        conversion, old = (
            conversion_on(machine, site.hosts[2], session),
            site.hosts[2].drives[0].node,
        )
        *_, step = (await departure(conversion, session)).steps
        with pytest.raises(TerminalError, match=f"node {old} stays, because the drive of node"):
            await step.do()
        site.hosts[1].drives[0].kept_down = 0
        await site.wait_whole()
        assert all(old in group.sync for group in site.map().pools[3])

    play(story, victims=[1])

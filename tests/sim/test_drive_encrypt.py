"""The cluster's part in `sheepctl drive encrypt`, on three simulated hosts with one drive each.

tests/unit/tools/sheephost/procedures/test_drive_encrypt.py has the host's part.
"""

from argparse import Namespace
from pathlib import Path

import pytest
import trio

from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepctl.commands import drive_encrypt, host_restart
from sheepctl.commands.drive_encrypt import Conversion
from sheepctl.commands.host_restart import HostRestart
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheephost.drives.drive_sealing import Encryption
from sheephost.plan import unfinished
from sheephost.plan.cluster_view import ClusterView
from sheephost.system import restart_check
from sim.machine import HOST
from sim.truth.story import DATA, tell

pytestmark = slow
PLACE = Path("/var/lib/sheepfs/disk1")


@pytest.fixture
def play(monkeypatch, tmp_path):
    """Run a story about the drive of host3. Stopping it also stops those in `victims`."""

    def play(story, victims=()):
        async def on_host3(site, admin, file):
            drive = site.hosts[2].drives[0]

            async def stop(_):
                for each in (drive, *(site.hosts[n].drives[0] for n in victims)):
                    each.kept_down += 1
                    await each.stop()

            def start(*_):
                drive.kept_down = 0

            monkeypatch.setattr(drive_encrypt, "_stop", stop)
            monkeypatch.setattr(drive_encrypt, "run", start)
            HOST.set(site.hosts[2]._unit)
            async with admin.session() as session:
                await story(site, session, file)
            await file.write(0, DATA, dsync=True)

        monkeypatch.setattr(restart_check, "own_address", lambda _: None)
        monkeypatch.setattr(drive_encrypt, "LOCK", tmp_path / "lock")
        outcome = tell(on_host3, watches_health=False)
        assert not outcome.problem, outcome.problem

    return play


def conversion_on(host, session):
    old = NodeRecord(host.drives[0].node, "", host=host.name)
    return Conversion(session, Namespace(), old, Encryption(True))


async def departure(conversion, session):
    return await conversion._plan_departure(await ClusterView.read(session), PLACE)


def test_a_guest_writes_on_while_a_drive_is_erased_and_filled_again(play, monkeypatch):
    async def story(site, session, file):
        drive, conversion = site.hosts[2].drives[0], conversion_on(site.hosts[2], session)
        plan, old = await departure(conversion, session), drive.node
        assert "ONE COPY FEWER" in plan.warnings[0], plan
        async with conversion.running():
            for step in plan.steps:
                await step.do()
            assert old not in site.map().nodes
            await file.write(0, DATA, dsync=True)
            await trio.sleep(unfinished.LEASE_S + 1)
            restart = HostRestart(session, "host1", 1, everything=False)
            assert "`sheepctl drive encrypt` on host3" in await restart._take_turn()
        other = await departure(conversion_on(site.hosts[1], session), session)
        assert "lack copies already" in other.refusals[0]

        size_bytes, drive.disk = drive.disk.capacity, FaultyDisk()
        drive.disk.capacity, drive.kept_down = size_bytes, 0
        site.gone.add(old)
        await drive_encrypt._wait_well(session, old + 1)
        assert all(drive.node in group.sync for group in site.map().pools[3])
        assert not (await departure(conversion_on(site.hosts[1], session), session)).refusals

    monkeypatch.setattr(host_restart, "_machine", lambda: "host1")
    play(story)


def test_a_node_comes_back_if_another_fails_as_it_stops(play):
    async def story(site, session, _file):
        conversion, old = conversion_on(site.hosts[2], session), site.hosts[2].drives[0].node
        *_, step = (await departure(conversion, session)).steps
        with pytest.raises(TerminalError, match=f"node {old} stays, because the drive of node"):
            await step.do()
        site.hosts[1].drives[0].kept_down = 0
        await site.wait_whole()
        assert all(old in group.sync for group in site.map().pools[3])

    play(story, victims=[1])

"""`sheepctl host restart` at a simulated site, with a stand-in for each host's systemd."""

import shutil
from fnmatch import fnmatch
from functools import partial
from itertools import count
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import always_or_in_soak, in_soak, slow
from fakes.machine import FakeMachine, FakeOperator
from sheepfs.admin.health.health import get_health
from sheepfs.admin.nodes.hosts import known_host, maintain
from sheepfs.core.errors import TerminalError
from sheepfs.identity.roles import Role
from sheepfs.runtime.feedback import SHOW_NOTE
from sheephost.procedures.restart import HostRestart
from sheephost.system.restart_turn import Turn
from sim.machine import HOST
from sim.truth.story import DATA, tell

NODE, SCHEDULER = "sheepfs-storaged@disk1.service", "sheepfs-scheduler.service"
OLD_PID = 1


class HostMachine(FakeMachine):
    async def execute_async(self, line):
        _, verb, _, unit = line
        return CompletedProcess(line, await self.systemctl(verb, unit), "", "it does not start")


class Hosts:
    """Each has an outdated node and scheduler.

    Attributes:
        broken: the units that do not work after a restart, though systemd sees them start.
        ending: the units that exit with 0 after a restart, so that systemd leaves them stopped.
        unstartable: the units whose trial start fails.
        enabled_units: those that start at boot.
        outcomes: host -> what its last command said.
    """

    def __init__(self, site, admin, directory):
        self._directory = directory
        self._hosts, self._admin = {host.name: host for host in site.hosts}, admin
        self._pids = count(OLD_PID + 1)
        self.restarts, self.broken, self.outcomes = {}, set(), {}
        self.ending, self.installs = set(), False
        self.unstartable, self.enabled_units = set(), []

    def machine(self, name):
        machine = HostMachine(self._directory / name, name=name, address="")
        machine.identity = SimpleNamespace(me=SimpleNamespace(id=name, role=Role.NODE))
        machine.is_installing = lambda: self.installs
        shutil.rmtree(machine.local_units, ignore_errors=True)
        machine.write(f"proc/{OLD_PID}/stat")
        if not (exe := machine.proc / f"{OLD_PID}/exe").is_symlink():
            exe.symlink_to("/bin/python (deleted)")
        for unit in self.enabled_units:
            machine.write(machine.local_units / "multi-user.target.wants" / unit)
        machine.systemctl = partial(self._systemctl, name)
        machine.answers["systemctl show"] = partial(self._show, name)
        return machine

    def _show(self, name, line):
        blocks = []
        for unit in (NODE, SCHEDULER):
            pid = self.restarts.get((name, unit), OLD_PID)
            if pid != OLD_PID and unit == SCHEDULER and unit in self.broken:
                pid = next(self._pids)  # It crashes again and again.
            if pid != OLD_PID and unit in self.ending:
                continue
            if any(fnmatch(unit, pattern) for pattern in line[line.index("--") + 1 :]):
                blocks.append(f"Id={unit}\nActiveState=active\nMainPID={pid}\n")
        return "\n".join(blocks)

    async def unfinished(self):
        async with self._admin.session() as session:
            findings = (await get_health(session)).findings
        return sorted(each.text for each in findings if each.code == "work-unfinished")

    async def _systemctl(self, name, verb, unit):
        if verb == "start":  # It is a trial.
            return int(NODE in self.unstartable)
        assert all(host.drives[0].is_up for host in self._hosts.values())
        host = self._hosts[name]
        self.restarts[host.name, unit] = next(self._pids)
        if unit == NODE:
            host.drives[0].kept_down += NODE in self.broken
            await host.drives[0].stop()
        return 0

    async def run(self, *names, timeout_s=25, called=""):
        """Run the command on these hosts at once, by default on all."""

        async def run_on(name):
            HOST.set(self._hosts[name]._unit)
            async with self._admin.session() as session:
                try:
                    machine = self.machine(name)
                    command = HostRestart(machine, session, called or name, timeout_s, False)
                    self.outcomes[name] = f"done: {await command.run_for(FakeOperator())}"
                except TerminalError as error:
                    self.outcomes[name] = str(error)

        async with trio.open_nursery() as nursery:
            for name in names or self._hosts:
                nursery.start_soon(run_on, name)

    def said(self, text):
        return sum(text in outcome for outcome in self.outcomes.values())


@pytest.fixture
def play(tmp_path):
    def play(story, copies=3):
        async def with_hosts(site, admin, file):
            hosts = Hosts(site, admin, tmp_path)
            await story(site, admin, hosts)
            await file.write(0, DATA, dsync=True)

        outcome = tell(with_hosts, copies, watches_health=False)
        assert not outcome.problem, outcome.problem

    return play


@slow
def test_hosts_that_begin_at_once_take_turns_even_if_they_have_one_name(play):
    async def story(site, admin, hosts):
        await hosts.run(called="debian")
        assert hosts.said("done") == 3, hosts.outcomes
        assert list(hosts.restarts) == [(h, u) for h in hosts.outcomes for u in (NODE, SCHEDULER)]
        assert site.keys.restart_turn not in site.etcd.keys

    play(story)


@slow
@pytest.mark.parametrize("unit", always_or_in_soak([NODE], [SCHEDULER]))
def test_a_broken_update_stays_on_one_host_until_it_is_mended(play, unit):
    async def story(site, admin, hosts):
        hosts.broken.add(unit)
        await hosts.run()
        (first,) = {host for host, _ in hosts.restarts}
        assert "for the cluster to recover" in hosts.outcomes[first]
        # Their own timeout may come first.
        assert hosts.said(f" on {first} has ") == 2, hosts.outcomes
        await hosts.run(*(name for name in hosts.outcomes if name != first))
        assert hosts.said(f"the restart on {first} has failed") == 2, hosts.outcomes
        await hosts.run(first, timeout_s=10)
        assert not hosts.said("done")
        assert len(await hosts.unfinished()) == 3

        hosts.broken.clear()
        for host in site.hosts:
            host.drives[0].kept_down = 0
        await hosts.run(first)
        assert hosts.said("done") == 1
        assert site.keys.restart_turn not in site.etcd.keys

    play(story)


@in_soak
@pytest.mark.parametrize("why", ["node 3", "host3 is in maintenance", "apt or dpkg"])
def test_a_host_that_cannot_begin_restarts_nothing_and_holds_nobody_up(play, why):
    async def story(site, admin, hosts):
        expected = why
        if why == "node 3":
            expected = f"node {site.hosts[2].drives[0].node}"
            await site.hosts[2].cut_power()
        elif "maintenance" in why:
            async with admin.session() as session:
                await maintain(session, await known_host(session, "host3"), 3600)
        else:
            hosts.installs = True
        await hosts.run("host1")
        assert expected in hosts.outcomes["host1"]
        assert not hosts.restarts
        assert site.keys.restart_turn not in site.etcd.keys

    play(story)


@in_soak
def test_an_interrupted_host_keeps_its_turn_and_resumes(play):
    async def story(site, admin, hosts):
        with trio.move_on_after(3):
            await hosts.run("host1")
        await hosts.run("host2")
        assert "interrupted" in hosts.outcomes["host2"]
        await hosts.run("host1")
        assert list(hosts.restarts) == [("host1", NODE), ("host1", SCHEDULER)]

    play(story)


@in_soak
def test_the_turn_of_a_killed_command_holds_the_others_up_until_it_is_resumed(play):
    async def story(site, admin, hosts):
        async with admin.session() as session:
            assert await Turn(session, "host3", "host3").take([SCHEDULER])
        await hosts.run("host1")
        assert "on host3 has not finished" in hosts.outcomes["host1"]
        assert not hosts.restarts
        assert "on host3 has not finished, and no longer runs" in (await hosts.unfinished())[1]
        await hosts.run(timeout_s=60)
        assert hosts.said("done") == 3, hosts.outcomes
        assert not await hosts.unfinished()

    play(story)


@in_soak
def test_an_update_that_fails_its_trial_restarts_nothing_and_holds_nobody_up(play):
    async def story(site, admin, hosts):
        hosts.unstartable.add(NODE)
        await hosts.run()
        assert not hosts.restarts
        assert [text.endswith("does not start") for text in await hosts.unfinished()] == [True] * 3
        hosts.unstartable.clear()
        await hosts.run()
        assert hosts.said("done") == 3, hosts.outcomes
        assert not await hosts.unfinished()

    play(story)


@in_soak
def test_hosts_go_on_after_an_outage_of_etcd(play):
    async def story(site, admin, hosts):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(hosts.run, timeout_s=60))
            await trio.sleep(3)
            site.etcd.is_down = True
            await trio.sleep(20)
            assert len(hosts.restarts) == 1
            site.etcd.elect()
        assert hosts.said("done") == 3, hosts.outcomes

    play(story)


@in_soak
def test_a_program_that_ends_without_an_error_has_failed_too(play):
    async def story(site, admin, hosts):
        hosts.ending.add(SCHEDULER)
        await hosts.run("host1")
        assert f"{SCHEDULER} does not run" in hosts.outcomes["host1"]
        hosts.enabled_units = [SCHEDULER]
        await hosts.run("host1")
        assert site.keys.restart_turn in site.etcd.keys
        hosts.enabled_units = []  # The operator has seen that, and disables it.
        await hosts.run("host1")
        assert hosts.said("done") == 1
        assert site.keys.restart_turn not in site.etcd.keys

    play(story)


@in_soak
def test_a_disk_with_one_copy_holds_nobody_up(play):
    async def story(site, admin, hosts):
        SHOW_NOTE.set((notes := []).append)
        await hosts.run()
        assert hosts.said("done") == 3, hosts.outcomes
        assert "disks with data there stall" in " ".join(notes)

    play(story, copies=1)

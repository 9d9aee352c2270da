"""What mounts and nodes tally for the history, and where they send it."""

from dataclasses import replace

import pytest
import trio

from sheepfs.cluster.accounts import Account
from sheepfs.cluster.disk_tallies import DiskTallies
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import UsageError
from sheepfs.core.tallies import DISK, Report, Tally
from sheepfs.core.traffic import Traffic
from sheepfs.monitoring import recorder
from sheepfs.monitoring.recorder import MOST_UNSENT, Recorder

ONE_READ = Tally(DISK, 1, reads=1)


class Keeper:
    """In place of a link."""

    def __init__(self, node):
        self.node, self.reports, self.refuses = node, [], False

    async def call_json(self, op, content, timeout_s):
        if self.refuses:
            raise UsageError("a report names node and incarnation")
        self.reports.append(Report.decode(content["history"]))


class Site:
    """In place of a router: four hosts with two nodes each, and a recorder."""

    client = "c" * 32

    def __init__(self):
        node = Node(0, NodeState.ACTIVE, "", 1, "", 1.0)
        nodes = {n: replace(node, id=n, zone=f"host{n % 4}") for n in range(1, 9)}
        self.map, self.links = ClusterMap(1, "", nodes), {n: Keeper(n) for n in nodes}
        self.watched_links, self.new = self.links.values, []
        self.recorder = Recorder(self, "host1", self.take)

    def take(self):
        new, self.new = self.new, []
        return [*new, Tally(DISK, 2)]

    def reads(self):
        """Return (length, end, reads) of each step that was reported."""
        reports = (one for keeper in self.links.values() for one in keeper.reports)
        return {(*heading[:2], tally.reads) for heading, (tally,) in reports}

    def refuse(self, nodes):
        for node, keeper in self.links.items():
            keeper.refuses = node in nodes


@pytest.fixture
async def site(nursery, monkeypatch):
    monkeypatch.setattr(recorder, "wall_clock", trio.current_time)
    site = Site()
    nursery.start_soon(site.recorder.run)
    return site


async def test_minutes_with_requests_go_to_three_hosts_that_accept_them(site, autojump_clock):
    site.refuse({1, 5, 2})
    for _ in range(2):
        site.new = [ONE_READ]
        await trio.sleep(121)
    assert site.reads() == {(60, 60, 1), (900, 900, 1), (60, 180, 1), (900, 900, 2)}
    copies = [(node % 4, len(one.reports)) for node, one in site.links.items() if one.reports]
    assert sorted(copies) == [(0, 4), (2, 4), (3, 4)]


async def test_a_single_host_keeps_copies_on_several_drives(site, autojump_clock):
    site.refuse(site.links.keys() - {1, 5})
    site.new = [ONE_READ]
    await trio.sleep(61)
    assert [len(site.links[node].reports) for node in (1, 5)] == [2, 2]


async def test_a_long_wait_and_the_end_of_a_process_are_reported_early(site, autojump_clock):
    site.new = [ONE_READ._replace(waited_us=10**6)]
    await trio.sleep(16)
    assert (60, 60, 1) in site.reads()
    site.new = [ONE_READ]
    await site.recorder.end()
    assert (60, 60, 2) in site.reads()


async def test_a_host_that_was_cut_off_sends_its_last_hour_and_all_quarters(site, autojump_clock):
    site.links.clear()
    for _ in range(75):
        site.new = [ONE_READ]
        await trio.sleep(60.01)
    site.links[1] = Keeper(1)
    await trio.sleep(15)
    assert len(site.reads()) == MOST_UNSENT
    assert {(900, 900, 15), (60, 4500, 1)} <= site.reads()


async def test_a_stall_counts_while_it_lasts_and_only_once(autojump_clock):
    held_s, traffic = {}, Traffic()
    tallies = DiskTallies(lambda: held_s)
    for second in range(10):
        await trio.sleep(1)
        held_s.update({2: second * 0.1, 3: second})
        tallies.look([Account(1, "vm", traffic, stalled=True, pool=3)])
    assert [(one.id, one.waited_us / 1e6) for one in tallies.take()] == [(1, 10), (3, 9)]
    await trio.sleep(1)
    traffic.write.add_many(32, 11 * 10**9, 0)
    assert tallies.look([Account(1, "vm", traffic, stalled=False)]) == 11
    (disk,) = tallies.take()
    assert (disk.writes, disk.worst_us, disk.waited_us, disk.pool) == (32, 11e6, 1e6, 3)
    held_s[3] += 1  # A ping of a mount that is idle.
    tallies.look([Account(1, "vm", Traffic(), stalled=False)])
    assert list(tallies.take()) == [Tally(DISK, 1, "vm", 3)], "its counters have begun anew"


async def test_a_wait_across_two_steps_stays_with_its_node(autojump_clock):
    held_s, account = {}, Account(1, "vm", Traffic(), stalled=False)
    tallies = DiskTallies(lambda: held_s)
    for second in range(1, 5):
        await trio.sleep(1)
        held_s[3] = second
        tallies.look([account])
    assert not any(one.waited_us for one in tallies.take())
    await trio.sleep(1)
    account.traffic.flush.add_many(1, 4 * 10**9, 0)
    tallies.look([account])
    assert [(one.id, one.waited_us / 1e6) for one in tallies.take()] == [(1, 4), (3, 4)]

"""From stored reports to the answer: when a disk was slow, and why."""

from types import SimpleNamespace

import pytest
import trio

from fakes.faulty_disk import FaultyDisk
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.history.episodes import MOST_EPISODES, lost_time, usual_times
from sheepfs.admin.health.history.history import get_disk_history, get_drive_history, get_ranking
from sheepfs.admin.health.history.slow_causes import Causes, Step
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import RetryableError, UsageError
from sheepfs.core.records import ClusterConfig
from sheepfs.core.tallies import DISK, DRIVE, HELD, Heading, Report, Tally
from sheepfs.metadata.catalog import Catalog
from storaged.monitoring import history
from storaged.store import history_file
from storaged.store.disk import DiskHealth
from storaged.store.reserve import SpaceGuard

NOW, DAY_S, GIB = 1_800_000_000, 86400, 1 << 30
SSDS, HDDS = 13, 23
NODES = {
    n: Node(n, NodeState.ACTIVE, f"n{n}:7000", 1, f"host{n}", 1.0, device_class=kind)
    for n, kind in enumerate(("ssd", "ssd", "ssd", "hdd"), 1)
}
POOLS = {SSDS: (PlacementGroup(1, (1, 2, 3), ()),), HDDS: (PlacementGroup(1, (4,), ()),)}
MAP = ClusterMap(1, "ab" * 16, NODES, POOLS)

FAST = Tally(DISK, 1, "db.raw", SSDS, worst_us=5000, flushes=300, flush_us=600_000)
SLOW = FAST._replace(worst_us=80_000, flush_us=9_000_000)
PAUSED = FAST._replace(worst_us=2_000_000, flush_us=14_000_000, waited_us=14_000_000)
BUSY = Tally(DISK, 2, "busy.raw", SSDS, writes=6000, written_bytes=6 * GIB)


def drive(node, like=FAST, **changes):
    return like._replace(kind=DRIVE, id=node, **changes)


def held(node):
    return Tally(HELD, node, waited_us=12_000_000)


def report(tallies, at=NOW, step_s=60, host="here", version=1):
    return Report(Heading(step_s, at, host, host, version), tallies)


def step(here, elsewhere):
    tallies = {one[:2]: one for one in (*map(drive, NODES), *elsewhere)}
    return Step([report(here), report(list(tallies.values()), host="elsewhere")], 60)


CASES = {
    "pausing drive": ([PAUSED, held(3)], [drive(3, PAUSED)], [], [("drive", 3)]),
    "steadily slow drive": ([SLOW], [drive(2, SLOW)], [], [("drive", 2)]),
    "removed drive": ([PAUSED], [drive(9, PAUSED)], [], [("drive", 9)]),
    "bad link": ([PAUSED, held(3)], [], [], [("node", 3)]),
    "another mount's bad link": ([PAUSED], [held(3)], [], [("unknown", None)]),
    "own host cut off": ([PAUSED, *map(held, NODES)], [], [], [("unknown", None)]),
    "drive of another class": ([PAUSED, held(4)], [drive(4, PAUSED)], [], [("unknown", None)]),
    "neighbour": ([SLOW], [BUSY, *(drive(n, SLOW) for n in NODES)], [], [("neighbour", 2)]),
    "overloaded drive": (
        [SLOW],
        [BUSY, drive(3, SLOW.plus(BUSY))],
        [],
        [("neighbour", 2), ("drive", 3)],
    ),
    "stall": (
        [FAST._replace(waited_us=10**7)],
        [drive(1, worst_us=10**5)],
        [],
        [("stalled", None)],
    ),
    "stall beside a slower drive": (
        [FAST._replace(waited_us=10**7), held(3)],
        [drive(1, flush_us=4 * FAST.flush_us)],
        [],
        [("node", 3)],
    ),
    "always busy": ([PAUSED], [BUSY, drive(3, PAUSED)], [BUSY], [("drive", 3)]),
    "shares nothing": ([SLOW], [BUSY._replace(pool=HDDS)], [], [("unknown", None)]),
    "shares the host": ([SLOW, BUSY._replace(pool=HDDS)], [], [], [("neighbour", 2)]),
    "own load": ([BUSY.plus(SLOW)._replace(id=1)], [], [], [("own-load", None)]),
    "limit": ([SLOW._replace(limited_us=50_000_000)], [BUSY], [], [("limit", None)]),
    "backup": ([SLOW], [drive(1, read_bytes=GIB)], [], [("programs", None)]),
    "recovery": (
        [SLOW],
        [drive(1, read_bytes=GIB), drive(2, recovered_bytes=GIB)],
        [],
        [("recovery", None)],
    ),
}


@pytest.mark.parametrize(("here", "elsewhere", "earlier", "named"), CASES.values(), ids=CASES)
def test_the_cause_is_named_and_nothing_else(here, elsewhere, earlier, named):
    causes = Causes(1, MAP, {}).of([step(here, elsewhere)], [step([FAST], earlier)])
    assert [(one.kind, one.node or one.vdi) for one in causes] == named


def test_a_disk_is_measured_by_its_better_times():
    steps = {60: FAST, 120: FAST._replace(flush_us=1_500_000), 180: SLOW, 240: PAUSED}
    assert lost_time(steps, usual_times(steps.values()), 60) == {180: 8.4, 240: 14}
    assert not lost_time({60: SLOW}, usual_times([SLOW]), 60), "as on hard drives"
    always = FAST._replace(flush_us=30_000_000)
    assert lost_time({60: always}, usual_times([always]), 60)


class Site:
    """Nodes 1 and 2 keep reports. Node 3 does not answer, and node 4 has an older release."""

    def __init__(self, etcd):
        self.disks = {1: FaultyDisk(), 2: FaultyDisk()}
        self.keepers = {
            node: history.HistoryKeeper(
                SimpleNamespace(disk=disk, health=DiskHealth(), space=SpaceGuard(disk, 1 << 20))
            )
            for node, disk in self.disks.items()
        }
        self.session = Session.over(Catalog(etcd, KEYS), ClusterConfig(MAP.cluster))
        self.session.catalog.records.clock = lambda: NOW

    async def ask(self, nodes, op, question):
        (node,) = (one.id for one in nodes)
        return {
            node: {3: "refused", 4: {"mounts": []}}.get(node)
            or await self.keepers[node].page(question)
        }

    async def keep(self, report, nodes=(1, 2)):
        for node in nodes:
            self.keepers[node].take(report.encode())
            await self.keepers[node].save()


@pytest.fixture
async def site(fake_etcd, monkeypatch):
    async def at_once(work, *arguments):
        return work(*arguments)

    async def cluster_map(_):
        return MAP

    site = Site(fake_etcd)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(history, "wall_clock", lambda: NOW)
    monkeypatch.setattr(history, "PAGE_BYTES", 200)
    monkeypatch.setattr(Session, "ask", site.ask)
    monkeypatch.setattr(Session, "cluster_map", cluster_map)
    return site


async def test_copies_count_once_and_hosts_add_up_a_week_later(site, autojump_clock):
    at, since = NOW - 7 * DAY_S + 900, NOW - 7 * DAY_S
    await site.keep(report([FAST], at, 900))
    await site.keep(report([PAUSED, held(3)], at, 900, version=2), nodes=[2])
    await site.keep(report([FAST, drive(3, PAUSED)], at, 900, host="there"))
    found = await get_disk_history(site.session, 1, since, at)
    assert [(one.at, one.flushes, one.worst_s) for one in found.points] == [(at, 0.667, 2)]
    (episode,) = found.episodes
    assert (episode.start, episode.end, episode.hosts) == (since, at, ("here", "there"))
    assert [(one.kind, one.node) for one in episode.causes] == [("drive", 3)]
    assert found.problems == {3: "refused", 4: "its release keeps no history"}
    assert (await get_drive_history(site.session, 3, since, at)).points[0].worst_s == 2
    ranking = await get_ranking(site.session, since, at)
    assert [(one.id, one.waited_s) for one in (*ranking.drives, *ranking.disks)] == [
        (3, 12),
        (1, 14),
    ]


async def test_of_many_episodes_the_worst_are_explained(site, autojump_clock):
    for number in range(MOST_EPISODES + 3):
        tally = FAST._replace(waited_us=(1 + number) * 10**6)
        await site.keep(report([tally], NOW - 120 * number), nodes=[1])
    found = await get_disk_history(site.session, 1, NOW - 3600)
    assert [one.waited_s for one in found.episodes] == list(range(MOST_EPISODES + 3, 3, -1))
    assert found.more_episodes == 3


async def test_a_node_refuses_bad_reports_and_questions(site, autojump_clock):
    keeper, good = site.keepers[1], report([FAST]).encode()
    untimely = [report([FAST], at).encode() for at in (NOW + 1, NOW + 3600, NOW - 2 * DAY_S)]
    for bad in (None, "", "[60]", good + "\n", good + "\ud800", good * 1000, *untimely):
        with pytest.raises(UsageError):
            keeper.take(bad)
    for change in ({"step_s": 7}, {"ends": None}, {"ends": [-1]}, {"ends": [1e999]}, {"of": [1]}):
        with pytest.raises(UsageError):
            await keeper.page({"step_s": 60, "ends": [NOW], "of": []} | change)
    for _ in range(history.MOST_WAITING):
        keeper.take(good)
    with pytest.raises(RetryableError):
        keeper.take(good)


async def test_a_full_drive_frees_nothing_and_refuses_until_it_has_room(
    site, nursery, autojump_clock
):
    site.keepers[1]._directory.space.free_spare = pytest.fail
    site.disks[1].fill(1 << 20)
    await site.keep(report([FAST]))
    assert [disk.exists(history_file.NAME) for disk in site.disks.values()] == [False, True]
    with pytest.raises(RetryableError):
        await site.keep(report([FAST]))
    site.disks[1].fill(GIB)
    nursery.start_soon(site.keepers[1].run)
    await trio.sleep(history.RETRY_S + 1)
    assert site.disks[1].exists(history_file.NAME)
    await site.keep(report([FAST]))

"""Networks that break between hosts: nothing acknowledged is lost, and a VDI has one holder.

One host writes stamped blocks to a VDI, with fsync, and runs fio on another one; a second host
wants the first VDI all the time, and gets it when the first has lost its hold.
"""

from __future__ import annotations

import errno
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from e2e import partition
from e2e.load import end_fio, longest_wait_s, start_fio
from e2e.mounted_cluster import Mounted, missing_for_mount
from e2e.partition import Hosts, HostsCluster
from e2e.soak import SOAK, always_or_at_full_length, always_or_in_soak, in_soak, slow
from e2e.witness import StampingWriter, Taker, assert_nothing_lost, now
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.cluster.abandoned import PAUSE_S
from sheepfs.cluster.attachments import LEASE_TTL_S

pytestmark = slow

BACK_S = 10.0
"""After healing, at most."""
TAKE_S = 30.0
"""Until a VDI is taken whose holder has lost its lease."""
STALL_S = 1.0
POWER_BACK_S = 60.0
"""Until a node asks a silent client whether it is there, and its host says that it is not."""
SIZE = "40M"
WRITER_PAUSE_S = 0.01 if SOAK else 0.05
"""These tests mostly wait, and other tests need the processors meanwhile."""


class Partitioned:
    """A cluster on hosts of their own, mounted on two of them, and who uses it."""

    def __init__(self, directory: Path, node_count: int) -> None:
        self.cluster = HostsCluster(directory / "data", node_count)
        self.hosts: Hosts = self.cluster.hosts
        self.mounted = Mounted(self.cluster, directory / "mnt")
        self.other = directory / "other"
        self._directory = directory
        self._turn = 0

    def start(self) -> None:
        """Start what does not run."""
        self.mounted.start()
        self.cluster.mount(self.other)
        # Nodes come and go all the time here: they are not to be held out for that.
        self.cluster.sheepctl("node", "patience", "--longest", "0")

    def new_vdi(self, name: str, size: str = SIZE) -> str:
        """Make a VDI that both mounts show; gives its file's name."""
        self._turn += 1
        path = self.mounted.create(f"{name}{self._turn}", size)
        wait_for((self.other / path.name).exists, 30, f"{path.name} on the other mount")
        return path.name

    def writer(self, name: str) -> StampingWriter:
        """Start to write to a VDI on the first client; returns when some of it is durable."""
        log = self._directory / f"{name}.w{now()}"
        writer = StampingWriter(self.mounted.path / name, log, pause_s=WRITER_PAUSE_S)
        wait_for(lambda: writer.synced_after(0), DEADLINE_S, "the first fsync")
        return writer

    def taker(self, name: str) -> Taker:
        """Start to want a VDI on the second client; returns when it was refused."""
        taker = Taker(self.other / name, self._directory / f"{name}.t{now()}")
        wait_for(
            lambda: taker.taken or taker.refusals(), DEADLINE_S, "the first attempt to take a VDI"
        )
        return taker

    def fio(self, runtime_s: float) -> subprocess.Popen[str]:
        """Start to write and verify on the first client, on a VDI of its own."""
        mib = 64 if runtime_s < 100 else 384
        path = self.mounted.path / self.new_vdi("load", f"{mib}M")
        # Slow enough not to come to the end: it would open the file again, which needs etcd.
        rate = int(0.8 * mib * 256 / runtime_s)
        if not SOAK:
            rate = min(rate, 100)  # Other tests need the processors too.
        return start_fio(path, "4k", runtime_s, f"{mib}M", f"--rate_iops={rate}")

    def part(self, name: str) -> str:
        """Return the host of a part: `leader`, `follower` and `third` are nodes."""
        if name not in ("leader", "follower", "third"):
            return name
        rows: list[dict[str, Any]] = self.mounted.status()["nodes"]
        leader = next(row["node"] for row in rows if row.get("leader"))
        others = sorted(row["node"] for row in rows if row["node"] != leader)
        return f"node{[leader, *others][('leader', 'follower', 'third').index(name)]}"


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory, soak: bool) -> Iterator[Partitioned]:
    if reason := missing_for_mount() or partition.missing():
        pytest.skip(reason)
    place = Partitioned(tmp_path_factory.mktemp("partition"), 5 if soak else 3)
    try:
        place.start()
        yield place
    finally:
        place.cluster.destroy()


@pytest.fixture
def mounted(place: Partitioned) -> Iterator[Mounted]:
    """What a failed test's report shows the logs of."""
    yield place.mounted
    place.hosts.heal()


@dataclass(frozen=True)
class Cut:
    """A fault between two parts of the cluster; `all` is everybody else.

    Attributes:
        how: `both`, `there` (what the first one sends vanishes), `back`, or `refused`.
        lasts_s: how long at least.
    """

    one: str
    other: str
    how: str
    lasts_s: float

    def __str__(self) -> str:
        return f"{self.one}_{self.how}_{self.other}_{self.lasts_s:g}s"

    @property
    def frees(self) -> bool:
        """Whether the first client may lose its lease, so that the second may have the VDI."""
        return {self.one, self.other} in ({"client1", "etcd"}, {"client1", "all"}, {"etcd", "all"})

    @property
    def gives(self) -> bool:
        """Whether the second client can have the VDI before the cut ends."""
        return self.frees and self.one == "client1" and not 0 < self.lasts_s < LEASE_TTL_S

    @property
    def hides(self) -> bool:
        """Whether nobody can know that the first client is alive, and still uses its VDIs."""
        return self.gives and self.other == "all"

    def make(self, place: Partitioned) -> None:
        """Bring it."""
        one, hosts = place.part(self.one), place.hosts
        if self.other != "all":
            others = [place.part(self.other)]
        else:
            others = [name for name in hosts.names if name != one]
        for other in others:
            if self.how == "refused":
                hosts.refuse(one, other)
            if self.how in ("both", "there"):
                hosts.cut_one_way(one, other)
            if self.how in ("both", "back"):
                hosts.cut_one_way(other, one)


def long_cut(one, other, how):
    """Return a cut that outlasts the timeout that it is about: a lease's, or a vote's."""
    cut = Cut(one, other, how, 15 if how == "refused" else 25)
    return cut if SOAK else replace(cut, lasts_s=LEASE_TTL_S + 2 if cut.frees else 6)


PAIRS = (
    ("client1", "follower"),
    ("client1", "leader"),
    ("follower", "third"),
    ("leader", "follower"),
    ("follower", "etcd"),
    ("leader", "etcd"),
    ("client1", "etcd"),
    ("follower", "all"),
    ("leader", "all"),
    ("client1", "all"),
    ("etcd", "all"),
)
MATRIX = [
    (long_cut(*pair, how),)
    for pair in PAIRS
    for how in ("both", "there", "back", "refused")
    if (*pair, how) != ("follower", "third", "back")  # The same as `there`: both are followers.
]
SAMPLE = [
    (Cut("client1", "etcd", "both", 0), Cut("leader", "follower", "there", 4)),
    (long_cut("client1", "all", "both"),),
]
CUTS = always_or_in_soak(SAMPLE, [cuts for cuts in MATRIX if cuts not in SAMPLE])
OTHER_LENGTHS = [(Cut(*pair, "both", lasts),) for pair in PAIRS for lasts in (3, 7, 90)]


@pytest.mark.parametrize(
    "cuts",
    always_or_at_full_length(CUTS, OTHER_LENGTHS),
    ids=lambda cuts: "+".join(map(str, cuts)),
)
def test_a_cut_loses_nothing_and_service_is_back_soon_after_it(
    place: Partitioned, mounted: Mounted, cuts: tuple[Cut, ...], record_stall
) -> None:
    name = place.new_vdi("stamped")
    lasts_s = max(cut.lasts_s for cut in cuts)
    gives = any(cut.gives for cut in cuts)
    fio = place.fio(max(lasts_s, LEASE_TTL_S * gives) + 5)
    writer = place.writer(name)
    taker = place.taker(name)
    try:
        began = now()
        for cut in cuts:
            cut.make(place)
        if gives:
            wait_for(lambda: taker.taken, LEASE_TTL_S + TAKE_S, "the other host to take the VDI")
            taker.first_reading()
        # Nothing to wait for: a cut has a length.
        time.sleep(max(0.0, began + lasts_s - now()))
        healed = now()
        place.hosts.heal()
        back = _wait_back(writer, healed)
        mounted.wait_healthy()
        whole_s = now() - healed
        figures = {
            "back_s": round(back - healed, 2),
            "whole_s": round(whole_s, 2),
            "stall_s": round(writer.longest_wait_s(began, healed), 2),
            "taken_after_s": taker.taken and round(taker.taken - began, 2),
        }
        print(figures)
        assert any(cut.frees for cut in cuts) or taker.taken is None, (
            "two holders: the first one could reach etcd"
        )
        _check_holders(writer, taker)
        if not any(cut.hides for cut in cuts):
            longest_wait_s(fio, 120)
        record_stall("I/O after a cut has healed", back - healed, BACK_S)
    finally:
        place.hosts.heal()
        for process in (writer, taker):
            process.kill()
        end_fio(fio)
    mounted.assert_replicas_agree(name)
    if gives:
        # Objects that the former holder was about to make may be left on some nodes.
        place.cluster.sheepctl("cluster", "check", "--repair", check=False)
    checked = place.cluster.sheepctl("cluster", "check", check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@in_soak
@pytest.mark.parametrize("how", ["paused", "killed"])
def test_io_goes_on_while_etcd_is_away_and_nothing_changes_when_it_is_back(
    place: Partitioned, mounted: Mounted, how: str, soak: bool, record_stall
) -> None:
    calm_s, away_s = (30.0, 300.0) if soak else (2.0, LEASE_TTL_S + 1.0)
    etcd = place.cluster.etcd
    name = place.new_vdi("stamped")
    fio = place.fio(calm_s + away_s + 3)
    writer = place.writer(name)
    epoch = mounted.status()["epoch"]
    try:
        calm = now()
        # Nothing to wait for: this is how long etcd is there, and is not.
        time.sleep(calm_s)
        began = now()
        etcd.signal(signal.SIGSTOP) if how == "paused" else etcd.kill()
        time.sleep(away_s)
        etcd.signal(signal.SIGCONT)
        place.cluster.start_etcd()
        back = now()
        wait_for(lambda: mounted.holder(name), 60, "the hold on the VDI to be back in etcd")
        record_stall("the hold after etcd is back", now() - back, BACK_S)
        mounted.wait_healthy()
        baseline_s = writer.longest_wait_s(calm, began)
        stall_s = writer.longest_wait_s(began, now())
        assert writer.failed() is None
        record_stall("commits without etcd", stall_s, baseline_s + STALL_S)
        record_stall("I/O without etcd", longest_wait_s(fio, 120), baseline_s + STALL_S)
        assert mounted.status()["epoch"] == epoch
        writer.kill()
        taker = place.taker(name)
        wait_for(lambda: taker.taken, LEASE_TTL_S, "the VDI to be free")
        assert_nothing_lost(writer.blocks(), taker.first_reading())
        taker.let_go()
    finally:
        etcd.signal(signal.SIGCONT)
        writer.kill()
        end_fio(fio)
    mounted.assert_replicas_agree(name)


@in_soak
@pytest.mark.parametrize("what", ["all", "etcd"])
def test_a_host_that_is_cut_off_keeps_its_disk_though_others_look_at_it(
    place: Partitioned, mounted: Mounted, what: str, record_stall
) -> None:
    name = place.new_vdi("kept")
    writer = place.writer(name)
    there = place.other / name
    try:
        place.hosts.isolate("client1") if what == "all" else place.hosts.cut("client1", "etcd")
        wait_for(lambda: not mounted.holder(name), 60, "the lease to end")
        # Nothing to wait for: the other mount has looked for disks of dead hosts by then.
        time.sleep(2 * PAUSE_S)
        with there.open("rb") as file:
            assert len(file.read(1 << 20)) == 1 << 20
        refused = mounted.cluster.sheepctl("vdi", "delete", name, check=False)
        assert "in use" in refused.stderr
        healed = now()
        place.hosts.heal()
        wait_for(lambda: writer.synced_after(healed), 60, "the writer to go on")
        went_on = now()
        wait_for(lambda: mounted.holder(name), 60, "the hold on the VDI to be back in etcd")
        record_stall("I/O after a cut has healed", went_on - healed, BACK_S)
        record_stall("the hold after a cut has healed", now() - went_on, BACK_S)
        assert writer.failed() is None
    finally:
        place.hosts.heal()
        writer.kill()
    mounted.assert_replicas_agree(name)


@in_soak
def test_what_ran_on_a_host_that_lost_power_has_ended_once_the_host_is_back(
    place: Partitioned, mounted: Mounted
) -> None:
    name = place.new_vdi("off")
    writer = place.writer(name)
    try:
        place.hosts.isolate("client1")
        place.cluster.kill_mount(mounted.path)
        writer.kill()
        wait_for(lambda: not mounted.holder(name), 60, "the lease to end")
        assert mounted.cluster.sheepctl("vdi", "delete", name, check=False).returncode == 1
        place.hosts.heal()
        mounted.start()

        def is_deleted() -> bool:
            return mounted.cluster.sheepctl("vdi", "delete", name, check=False).returncode == 0

        wait_for(is_deleted, POWER_BACK_S, "the VDI to be free")
    finally:
        place.hosts.heal()
        writer.kill()
        mounted.start()


def _check_holders(writer: StampingWriter, taker: Taker) -> None:
    """The VDI had one holder at a time, and the second one finds all that the first had synced.

    If the first one let it go in good order, also all else that it had written.
    """
    # Held by the other host; or etcd does not answer.
    assert taker.refusals() <= {errno.EBUSY, errno.EAGAIN, errno.EHOSTUNREACH}
    if writer.failed():
        # The former holder is fenced before the first write of the next one returns.
        wait_for(lambda: taker.taken, TAKE_S, "the host that fenced the writer to have the VDI")
    if taker.taken is None:
        told_by = "d"
        assert writer.failed() is None
        writer.kill()
        wait_for(lambda: taker.taken, LEASE_TTL_S, "the VDI to be free")
    else:
        told_by = "f"
        failed = writer.failed()
        assert failed is not None
        assert failed[0] == errno.EIO
        assert writer.synced_after(taker.taken) is None
    before = taker.first_reading()
    assert_nothing_lost(writer.blocks(told_by), before)
    assert taker.read_again() == before
    taker.let_go()


def _wait_back(writer: StampingWriter, healed: float) -> float:
    """Return when the writer went on after a moment, or learnt that the VDI is another's."""

    def moment() -> float | None:
        failed = writer.failed()
        return max(failed[1], healed) if failed else writer.synced_after(healed)

    wait_for(moment, 180, "service to be back")
    found = moment()
    assert found is not None
    return found


@in_soak
@pytest.mark.parametrize("fault", always_or_in_soak(["cut from the mount"], ["lossy link"]))
def test_a_sick_node_is_taken_out_and_returns(
    place: Partitioned, mounted: Mounted, fault: str
) -> None:
    name = place.new_vdi("stamped")
    writer = place.writer(name)
    host = place.part("follower")
    number = int(host.removeprefix("node"))

    def is_out() -> bool:
        reasons = mounted.status()["reasons"]
        return any(r.startswith(f"node {number} at") and "is taken out" in r for r in reasons)

    try:
        if fault == "lossy link":
            place.hosts.lose(host, 0.2)
        else:
            place.hosts.cut("client1", host)
        wait_for(is_out, 180, f"{host} to be taken out")
        out = now()
        wait_for(lambda: writer.synced_after(out), 60, "an fsync behind that")
        place.hosts.heal()
        mounted.wait_healthy()
        assert writer.failed() is None
    finally:
        place.hosts.heal()
        writer.kill()
    mounted.assert_replicas_agree(name)

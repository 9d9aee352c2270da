"""EIO of a real block layer: nobody notices, and a disk that cannot write gets a successor."""

from __future__ import annotations

import mmap
import os
import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from e2e.failing_disk import BLOCK, FailingDisk, missing, sectors_of
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, run
from e2e.soak import always_or_in_soak, in_soak, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from e2e.stored_copies import Copy, copies_in, new_data
from fakes.drive import Drive
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE
from storaged.__main__ import EXIT_DISK_FAILED

pytestmark = slow

VICTIM = 3
"""The daemon whose disk fails; its node's id is another one after each replacement."""
RESTORED_S = 60.0
LONGEST_STALL_S = 10.0
"""On a machine that is busy with other things; on an idle one it is below a second."""
LONGEST_HANG_S = 20.0
"""Of which the disk is given 5."""
GROUPS = 24
"""Few, so that a new disk is full in seconds: each group takes a few rounds, however small."""
MIB = 1 << 20
PIECE = 64 << 10
MAP_LOCKED = 0x2000


class Site:
    """A mounted cluster; the disk of one of its daemons fails when told, and is replaced."""

    def __init__(self, directory: Path, kind: str) -> None:
        self._directory = directory
        self.kind = kind
        self._disks = 0
        self.cluster = QuickCluster(directory / "data")
        self.cluster.directory.mkdir(parents=True)
        self.cluster.node_options = [f"--pgs={GROUPS}"]
        self.disk = self._insert()
        self.mounted = Mounted(self.cluster, directory / "mnt")

    def _insert(self) -> FailingDisk:
        """Return the daemon a new, empty disk."""
        self._disks += 1
        disk = FailingDisk(self._directory / f"disk{self._disks}", self.kind)
        link = self.cluster.node_directory(VICTIM)
        link.unlink(missing_ok=True)
        link.symlink_to(disk.path / "data")
        (disk.path / "data").mkdir()
        return disk

    def wait_left(self) -> str:
        """Wait until the daemon has ended because of its disk; give what it said."""
        daemon = self.cluster.nodes[VICTIM]
        # Threads that wait for the disk may outlive the rest of it for a moment.
        wait_for(lambda: daemon.exit_code is not None, DEADLINE_S, "the daemon to end")
        assert daemon.exit_code == EXIT_DISK_FAILED, daemon.last_words()
        said = daemon.last_words(200)
        assert "the drive failed, leaving the cluster for good" in said
        assert "its drive has failed: /dev/loop" in " ".join(self.mounted.status()["reasons"])
        return said

    def start_again(self) -> None:
        """Start the daemon on the disk that failed, as often as it takes.

        A file system tells of its failed write-back once: that ends the first start.
        """
        daemon = self.cluster.nodes[VICTIM]
        for _ in range(2):
            self.cluster.start_node(VICTIM, wait=False)
            wait_for(
                lambda: self.cluster.is_listening(daemon.name) or daemon.exit_code is not None,
                RESTORED_S,
                "the daemon to start or to end",
            )
            if daemon.exit_code is None:
                return
            assert daemon.exit_code == EXIT_DISK_FAILED, daemon.last_words()
        raise AssertionError(f"it does not start:{daemon.last_words()}")

    def replace_disk(self) -> None:
        """Do what the manual says: an empty directory on a new disk, and the old node goes."""
        address = self.cluster.address(f"node{VICTIM}")
        status = self.mounted.status()
        (failed,) = (node for node in status["nodes"] if node["address"] == address)
        assert failed["state"] == "down"
        is_down = f"node {failed['node']} at {address} is down"
        # It may be held out, too, as earlier tests had it come and go.
        assert any(reason.startswith(is_down) for reason in status["reasons"]), status["reasons"]
        old = self.disk
        self.disk = self._insert()
        old.destroy()
        self.cluster.start_node(VICTIM)

        def removed() -> bool:
            remove = self.cluster.sheepctl("node", "remove", str(failed["node"]), check=False)
            return remove.returncode == 0

        wait_for(removed, RESTORED_S, f"node {failed['node']} to be removed")

    def wait_restored(self, name: str) -> None:
        """Wait until three nodes have all of everything, and nothing that they should not have."""
        self.mounted.assert_replicas_agree(name)

        def clean() -> bool:
            done = self.cluster.sheepctl("cluster", "check", check=False)
            return done.returncode == 0 and "maps and objects agree" in done.stdout

        wait_for(clean, RESTORED_S, "cluster check to be clean")

    def destroy(self) -> None:
        """Take everything away."""
        self.cluster.destroy()
        self.disk.destroy()


@pytest.fixture(scope="module", params=always_or_in_soak(["ext4"], ["xfs"]))
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    if reason := missing_for_mount() or missing(request.param):
        pytest.skip(reason)
    made = Site(tmp_path_factory.mktemp(request.param), request.param)
    try:
        made.mounted.start()
        # On a busy machine the emulated drive is far slower than its peers. Its node would be taken
        # out as sick, and so miss the requests that are meant to fail.
        made.cluster.sheepctl("node", "flapping", "--slow", "0")
        yield made
    finally:
        made.destroy()


def longest_stall_s(log: Path) -> float:
    """Return the longest time that a write or fsync of a Writer took."""
    times = [float(line.split()[-1]) for line in log.read_text().splitlines()]
    return max(after - before for before, after in pairwise(times))


def read_all(path: Path) -> tuple[bytes, float]:
    """Read past the page cache; give the bytes and the longest wait."""
    pieces: list[bytes] = []
    longest_s = 0.0
    fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        with mmap.mmap(-1, PIECE) as buffer:
            for offset in range(0, os.fstat(fd).st_size, PIECE):
                start = time.monotonic()
                length = os.preadv(fd, [buffer], offset)
                longest_s = max(longest_s, time.monotonic() - start)
                pieces.append(buffer[:length])
    finally:
        os.close(fd)
    return b"".join(pieces), longest_s


def sectors_in(copy: Copy, step: int) -> list[int]:
    """Return the first sector of every `step`-th block."""
    spots = [spot for block, spot in copy.places().items() if not block % step]
    return [each for path, at in spots for each in sectors_of(copy.directory / path, at // BLOCK)]


@in_soak
def test_a_disk_that_hangs_stops_nobody_for_long_and_its_node_comes_back(
    site: Site, tmp_path: Path, record_stall
) -> None:
    mounted = site.mounted
    path, log = mounted.create("hung", "32M"), tmp_path / "writer"
    other = mounted.create("other", "4M")
    mounted.wait_healthy()
    writer = Writer(path, log, 1, 0)
    until_fsyncs(writer, 20)
    with site.disk.hanging():
        until_fsyncs(writer, 100)
        assert mounted.state_of(VICTIM) == "down"
        start = time.monotonic()
        with other.open("r+b") as held:
            held.write(b"a" * PIECE)
            held.flush()
            os.fsync(held.fileno())
        attach_s = time.monotonic() - start
        (reason,) = (r for r in mounted.status()["reasons"] if r.startswith(f"node {VICTIM} "))
        # Where a write to the page cache waits for the disk too, all of the daemon hangs.
        assert "is down: its drive hangs, for " in reason or "is down, and silent" in reason
    mounted.wait_healthy()
    until_fsyncs(writer, 20)
    assert site.cluster.nodes[VICTIM].exit_code is None
    written, _ = writer.end()
    assert not writer.errors()
    record_stall("I/O while a disk hangs", longest_stall_s(log), LONGEST_HANG_S)
    record_stall("opening while a disk hangs", attach_s, LONGEST_STALL_S)
    check(path, written)
    site.wait_restored("hung")


@in_soak
def test_a_daemon_that_hangs_in_a_write_or_at_its_start_says_so_and_stops_nobody(
    site: Site, tmp_path: Path, record_stall
) -> None:
    mounted, daemon = site.mounted, site.cluster.nodes[VICTIM]
    path, log = mounted.create("frozen", "32M"), tmp_path / "writer"
    mounted.wait_healthy()
    writer = Writer(path, log, 1, 0)
    until_fsyncs(writer, 20)
    start = len(daemon.log.read_text())

    def has_said(words: str) -> bool:
        return words in daemon.log.read_text()[start:]

    with site.disk.frozen():
        until_fsyncs(writer, 100)
        assert mounted.state_of(VICTIM) == "down"
        # The event loop appends to the log, and so blocks. But if a thread was writing just
        # then, the loop leaves the append to a thread too, and can report the drive.
        wait_for(
            lambda: has_said("this daemon is blocked") or has_said("the drive hangs"),
            DEADLINE_S,
            "the daemon to say why",
        )
        reasons = " ".join(mounted.status()["reasons"])
        assert "is down, and silent" in reasons or "is down: its drive hangs" in reasons
    mounted.wait_healthy()
    daemon.stop()
    start = len(daemon.log.read_text())
    with site.disk.frozen():
        site.cluster.start_node(VICTIM, wait=False)
        wait_for(
            lambda: has_said("this daemon is blocked"),
            DEADLINE_S,
            "the daemon to say why it does not start",
        )
        assert mounted.state_of(VICTIM) == "down"
        until_fsyncs(writer, 20)
    mounted.wait_healthy()
    written, _ = writer.end()
    assert not writer.errors()
    record_stall("I/O while a file system is frozen", longest_stall_s(log), LONGEST_HANG_S)
    check(path, written)


def test_what_a_disk_cannot_read_is_served_from_others_and_written_anew(
    site: Site, record_stall
) -> None:
    data = random.Random(1).randbytes(16 * MIB)
    root = site.disk.path / "data"
    before = Drive(root).objects()
    path = site.mounted.create("read", "16M")
    daemon = site.cluster.nodes[VICTIM]
    with path.open("r+b") as held:
        held.write(data)
        held.flush()
        os.fsync(held.fileno())
        site.mounted.wait_healthy()
        # Not the file system's own blocks: without them it cannot write, once they leave the cache.
        copies = [Copy(VICTIM, root, oid) for oid in Drive(root).objects() - before]
        sectors = [sector for copy in copies for sector in sectors_in(copy, PIECE // BLOCK)]
        # The link keeps other files off the bad sectors if the daemon replaces this one.
        link = site.disk.path / "tokens.log"
        link.hardlink_to(root / link.name)
        sectors += sectors_of(link)
        site.disk.fail("read", sectors=sectors)
        site.disk.forget()
        found, stall_s = read_all(path)
        wait_for(
            lambda: "the drive could not read blocks" in daemon.log.read_text(),
            DEADLINE_S,
            "the daemon to say so",
        )
        # A new holder adds to the unreadable log.
        with site.mounted.create("beside", "4M").open("r+b", buffering=0) as other:
            other.write(data[:PIECE])
            os.fsync(other.fileno())
        site.disk.fail()
    assert found == data
    record_stall("reading an unreadable block", stall_s, LONGEST_STALL_S)
    site.mounted.wait_healthy()
    assert daemon.exit_code is None
    assert read_all(path)[0] == data
    site.wait_restored("read")


@in_soak
@pytest.mark.parametrize(("kind", "once"), [("write", False), ("flush", True)])
def test_a_disk_that_cannot_write_or_sync_leaves_and_its_successor_gets_everything(
    site: Site, tmp_path: Path, soak: bool, kind: str, once: bool, record_stall
) -> None:
    name = f"no-{kind}"
    path = site.mounted.create(name, "32M")
    durable: dict[int, set[int]] = {}
    number = 0
    for turn in range(5 if soak else 1):
        log = tmp_path / f"writer{turn}"
        writer = Writer(path, log, turn, number)
        until_fsyncs(writer, 20)
        site.disk.fail(kind, once=once)
        said = site.wait_left()
        assert "sync failed" in said or "Input/output error" in said
        until_fsyncs(writer, 20)
        site.replace_disk()
        until_fsyncs(writer, 20)
        assert not writer.errors()
        written, number = writer.end()
        record_stall(f"I/O while a {kind} fails", longest_stall_s(log), LONGEST_STALL_S)
        for block, numbers in written.items():
            former = durable.get(block, {0}) if 0 in numbers else set()
            durable[block] = numbers - {0} | former
        check(path, durable)
        site.wait_restored(name)


def test_what_a_failed_sync_left_in_memory_only_comes_from_others_when_the_daemon_starts_again(
    site: Site,
) -> None:
    mounted = site.mounted
    before = copies_in(site.cluster)
    old, new = (random.Random(seed).randbytes(OBJECT_SIZE) for seed in (1, 2))
    path = mounted.create("lost", "4M")
    with ExitStack() as stack:
        fd = stack.enter_context(path.open("r+b", buffering=0)).fileno()
        os.pwrite(fd, old, 0)
        os.fsync(fd)
        mounted.wait_healthy()
        (copies,) = new_data(site.cluster, before)
        (victim,) = (copy for copy in copies if copy.node == VICTIM)
        victim.wait_for(old)
        # What is overwritten in place: too little to get new blocks.
        length = PIECE
        expected = new[:length] + old[length:]
        # Pages whose write-back failed count as clean: the kernel may drop them at any time.
        name, offset = victim.places()[0]
        locked = stack.enter_context((victim.directory / name).open("rb")).fileno()
        flags = mmap.MAP_SHARED | MAP_LOCKED
        stack.enter_context(mmap.mmap(locked, length, flags, mmap.PROT_READ, offset=offset))
        run("sync", "--file-system", site.disk.path)
        site.disk.fail("write", sectors=sectors_of(victim.directory / name, offset // BLOCK))
        os.pwrite(fd, new[:length], 0)
        os.fsync(fd)
        site.wait_left()
        site.disk.fail()
        assert [copy.content() == expected for copy in copies] == [True] * 3, "it is in memory"
    site.start_again()
    mounted.wait_healthy()
    site.disk.forget()
    assert [copy.content() == expected for copy in copies] == [True] * 3
    site.wait_restored("lost")
    assert path.read_bytes() == expected

"""After every flush through the compiled lanes, the drives have made its writes durable (I1).

The drives judge: each has a volatile cache, and lists the blocks that have left it. Every block
that is written has random content, so the number of drives that list it is its durable copies.
"""

import os
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from torture.local_lane import probe_variables

from e2e.mounted_cluster import missing_for_mount
from e2e.power import Powered, missing
from e2e.soak import gate_cases, in_soak, slow
from fakes.synced_writes import pwrite_dsync
from fakes.waiting import DEADLINE_S
from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, index_of
from sheepfs.kernels import build, mount_commits
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.store import OBJECTS, ReadOnlyStore

pytestmark = slow

LEAST_COMMITS = 30
"""Of each kind, through the lane of the mount and of each node."""
COPIES = (3, 2, 3)
"""Of each disk. With two copies on three nodes, the members differ from one object to the next."""
USED_OBJECTS, USED_BLOCKS = 4, 64
"""Writes go to the first blocks of a disk's first objects."""
SMALL_BLOCKS = (1, 1, 2, 4)
"""The sizes of writes that the lanes take."""
UNCACHED_BLOCKS = mount_commits.LARGEST // BLOCK_SIZE + 1
COPIED_BYTES = 1 << 20
"""The size of a busy disk's writes."""
BUSY_AFTER_WRITES = 8
"""After so many of them, a disk has used far more than the databases, and gives way."""


class Database:
    """Commits to one disk, and asks the drives after each commit.

    Attributes:
        flushed: offset -> the block that was last committed there.
    """

    def __init__(self, site, name, copies):
        self.copies, self.flushed = copies, {}
        path = site.mounted.create(name, str(USED_OBJECTS * OBJECT_SIZE), copies)
        self._fd = os.open(path, os.O_RDWR)
        self._receipts = [disk.receipts for disk in site.disks.values()]
        self._rng = random.Random(name)

    def write_and_flush(self):
        """Commit a few writes, which may go to several objects and overlap."""
        written = {}
        for _ in range(self._rng.randint(1, 3)):
            written |= self._write(self._rng.choice(SMALL_BLOCKS))
        os.fdatasync(self._fd)
        self._check(written)

    def flush_complete_write(self):
        """Commit a write that the nodes have before the flush, and one that leaves with it."""
        written = self._write(UNCACHED_BLOCKS) | self._write(1)
        os.fdatasync(self._fd)
        self._check(written)

    def write_synchronously(self):
        """Commit one write. The mount gets the same request as from a file with O_DSYNC."""
        self._check(self._write(self._rng.choice(SMALL_BLOCKS), pwrite_dsync))

    def _write(self, count, pwrite=os.pwrite):
        blocks = [self._rng.randbytes(BLOCK_SIZE) for _ in range(count)]
        start = self._rng.randrange(USED_OBJECTS) * OBJECT_SIZE
        start += self._rng.randrange(USED_BLOCKS - count) * BLOCK_SIZE
        data = b"".join(blocks)
        assert pwrite(self._fd, data, start) == len(data)
        return {start + n * BLOCK_SIZE: block for n, block in enumerate(blocks)}

    def _check(self, written):
        for receipts in self._receipts:
            receipts.update()
        for offset, block in written.items():
            found = sum(receipts.has(block) for receipts in self._receipts)
            assert found == self.copies, f"offset {offset} is durable on only {found} drives"
        self.flushed |= written

    def close(self):
        os.close(self._fd)


@contextmanager
def running(directory, kind, package=None):
    """Give a site whose lanes are counted, and its databases.

    Args:
        package: a folder with another `sheepfs` for the mount and the nodes.
    """
    if reason := missing(kind) or missing_for_mount():
        pytest.skip(reason)
    with ExitStack() as stack:
        site = Powered(directory, kind, is_watched=True)
        stack.callback(site.destroy)
        variables = probe_variables(directory) | {"SHEEPFS_KERNELS": "1"}
        if package:
            variables["PYTHONPATH"] = f"{package}{os.pathsep}{variables['PYTHONPATH']}"
        site.mounted.cluster.env.update(variables)
        site.mounted.start()
        databases = [
            stack.enter_context(closing(Database(site, f"db{n}", copies)))
            for n, copies in enumerate(COPIES)
        ]
        yield site, databases


def repeat_in_lanes(commit, tallies):
    """Commit until each tally shows that a C lane has answered `LEAST_COMMITS` of these commits."""
    deadline = time.monotonic() + DEADLINE_S
    # A lane counts when its run ends, so its first count may include earlier kinds of commit.
    for wanted in 1, LEAST_COMMITS:
        goals = {tally: tally.stat().st_size + wanted for tally in tallies}
        while short := [tally.name for tally, goal in goals.items() if tally.stat().st_size < goal]:
            assert time.monotonic() < deadline, f"too few commits took the C lanes: {short}"
            commit()


def commit_a_few(database):
    for _ in range(5):
        database.write_and_flush()


def commit_together(pool, databases):
    list(pool.map(commit_a_few, databases))


def commit_beside_a_copy(pool, busy, database):
    """Commit a few times during one large write to another disk.

    The commits set the copy's pace, because beside a copy at full speed the nodes leave nearly
    all of them to Python.
    """
    copying = pool.submit(os.pwrite, busy.fileno(), os.urandom(COPIED_BYTES), 0)
    commit_a_few(database)
    assert copying.result() == COPIED_BYTES


def commit_in_all_ways(directory, site, databases):
    nodes = [directory / f"lane.nodes.{node.pid}" for node in site.mounted.cluster.nodes.values()]
    flushes, writes = [directory / "lane.mounts", *nodes], [directory / "lane.writes", *nodes]
    three_copies, two_copies, _ = databases
    for database in three_copies, two_copies:
        repeat_in_lanes(database.write_and_flush, flushes)
        repeat_in_lanes(database.write_synchronously, writes)
    repeat_in_lanes(two_copies.flush_complete_write, flushes)
    with ThreadPoolExecutor() as pool, site.mounted.create("busy", "16M").open("r+b") as busy:
        for _ in range(BUSY_AFTER_WRITES):
            os.pwrite(busy.fileno(), os.urandom(COPIED_BYTES), 0)
        repeat_in_lanes(partial(commit_beside_a_copy, pool, busy, three_copies), flushes)
        repeat_in_lanes(partial(commit_together, pool, databases), flushes)


def blocks_after_power_cut(site):
    """Cut the power; return for each drive the (offset, block) that a start would find on it."""
    for disk in site.disks.values():
        disk.cut()
    for node in site.mounted.cluster.nodes.values():
        node.kill()
    for disk in site.disks.values():
        disk.unmount()
        disk.mount()
    return [stored_blocks(disk.path / "data") for disk in site.disks.values()]


def stored_blocks(directory):
    found, replies = set(), []
    with closing(ReadOnlyStore(ReadOnlyDisk(directory), Sizes())) as store:
        store.list(OBJECTS, 1000, replies.append)
        for oid, *_ in replies.pop():
            store.read([(oid, 0, USED_BLOCKS * BLOCK_SIZE)], replies.append)
            (data,) = replies.pop()
            for at in range(0, len(data), BLOCK_SIZE):
                found.add((index_of(oid) * OBJECT_SIZE + at, bytes(data[at : at + BLOCK_SIZE])))
    return found


@gate_cases("ext4")
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_every_flush_has_made_its_writes_durable_on_every_copy(kind, tmp_path):
    with running(tmp_path, kind) as (site, databases):
        commit_in_all_ways(tmp_path, site, databases)
        # A drive lists data, but cannot tell whether a start would find it.
        drives = blocks_after_power_cut(site)
        for database in databases:
            for offset, block in database.flushed.items():
                found = sum((offset, block) in blocks for blocks in drives)
                assert found == database.copies, f"{found} copies of offset {offset} are left"


BUGS = {
    "the_mount_skips_every_20th_flush": (
        "mount_lane", "mount_commits.h",
        "    if (can_send) {\n",
        "    static int flushes;\n"
        "    if (can_send && ++flushes % 20 == 0) {\n"
        "        reply_to(commits, file, asked->unique, size, began_ns);\n"
        "    } else if (can_send) {\n",
    ),
    "the_mount_skips_the_groups_of_complete_writes": (
        "mount_lane", "mount_commits.h",
        "while (has_all && (group = PyIter_Next(groups))) {",
        "while (has_all && !members->count && (group = PyIter_Next(groups))) {",
    ),
    "a_node_skips_every_20th_flush": (
        "node_lane", "node_commits.h",
        "    if (PyDict_Size(commits->store.open[PUTS])) {\n",
        "    static int flushes;\n"
        "    if (++flushes % 20 && PyDict_Size(commits->store.open[PUTS])) {\n",
    ),
    "a_node_answers_before_its_drive": (
        "node_lane", "node_commits.h",
        "(uint64_t)commits->store.log->durable) break;",
        "(uint64_t)commits->store.log->head) break;",
    ),
}  # fmt: skip
"""Planted bug -> its kernel, the file that changes, and the text before and after."""


def plant(directory, kernel, file, sound, planted):
    """Return a folder with a copy of `sheepfs`, in which one kernel is compiled with a bug."""
    package, source = directory / "planted", directory / "source"
    shutil.copytree(kernels.FOLDER.parent, package / "sheepfs")
    shutil.copytree(kernels.FOLDER, source)
    text = (source / file).read_text()
    assert text.count(sound) == 1, f"{file} has changed: plant the bug anew"
    (source / file).write_text(text.replace(sound, planted))
    # The copy keeps the sound source, so that its other kernels need not be compiled again.
    target = package / "sheepfs/kernels" / kernels.module_path(kernel).name
    stamp = kernels.source_stamp(kernel)
    with patch.multiple(kernels, FOLDER=source, source_stamp=lambda name: stamp):
        build.compile_kernel(kernel, target)
    return package


@in_soak
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found_by_the_drives(bug, tmp_path):
    package = plant(tmp_path, *BUGS[bug])
    with (
        running(tmp_path, "ext4", package) as (site, databases),
        pytest.raises(AssertionError, match="is durable on only"),
    ):
        commit_in_all_ways(tmp_path, site, databases)

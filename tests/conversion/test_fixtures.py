"""Every stored data directory, on a real file system with the daemon's threads."""

import threading
from functools import partial
from itertools import chain
from pathlib import Path

import pytest
import trio
from store.helpers import get, open_store, trust

from conversion.serving import serving
from e2e.soak import slow
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.stripes import is_pack
from storaged.conversion.converter import Converter, _ask
from storaged.conversion.inventory import END, SUSPECT
from storaged.conversion.old_directory import OldDirectory
from storaged.offline.offline_directory import OfflineDirectory
from storaged.replica.diskwork import DiskWork
from storaged.segments import store
from storaged.segments.sizes import Sizes
from storaged.store import superblock
from storaged.store.disk import DiskHealth, FileDisk

pytestmark = slow


SIZES = Sizes(log=256, segment=4096, most_segments=8, pool=1024, reserve=0)
ARCHIVES = [
    path
    for path in sorted(Path(__file__).parents[1].glob("*/*.tar.xz"))
    if path.parent.name != "releases" and path.name != "restore_files_1.tar.xz"
]


def beside_the_loop(call, *arguments, **options):
    assert threading.current_thread() is not threading.main_thread()
    return call(*arguments, **options)


class Watched(FileDisk):
    def watch(self):
        for name in "open", "pread", "unlink", "listdir", "punch", "fsync_dir", "fdatasync":
            setattr(self, name, partial(beside_the_loop, getattr(self, name)))

    def syncfs(self):
        """Other programs' writes are not worth waiting for."""


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
async def test_a_stored_directory_reads_as_before(archive, tmp_path):
    for side in tmp_path / "old", tmp_path / "new":
        side.mkdir()
        await trio.run_process(["tar", "-xf", archive, "-C", side])
    nodes = [path.parent for path in (tmp_path / "old").rglob("sheepfs.json")]
    assert nodes
    for node in nodes:
        path = tmp_path / "new" / node.relative_to(tmp_path / "old")
        disk, health, work = Watched(path), DiskHealth(), DiskWork(pytest.fail)
        block = superblock.read(disk)
        old = OldDirectory(disk, block.cluster, block.log)
        store.create(disk, SIZES)
        new = store.SegmentStore(disk, health, work, SIZES)
        converter = Converter(old, new, health, work)
        disk.watch()
        while await converter.step():
            pass
        names = await compare(node, new)
        assert {each.name for each in await _ask(new.list, range(END), 1000)} == names != set()
        assert not [*path.glob("objects/*/*/*"), *path.glob("quarantine/*")]
        await work.finish()
        new.close()


async def read(new, name, numbers):
    ranges = [(name, n * BLOCK_SIZE, BLOCK_SIZE) for n in numbers]
    return await _ask(new.read, ranges)


async def compare(node, new):
    """Check a store against an old directory, as the release reads it; return the names."""
    with OfflineDirectory.open(node) as offline:
        copies = [copy for (copy,) in map(offline.copies, offline.oids())]
    before, names = open_store(Watched(node), cluster=""), set()
    for copy in copies:
        table = await _ask(new.table, oid := copy.oid)
        assert (*table.stat[1:3], table.checksums) == (copy.version, copy.lineage, copy.table)
        names |= {oid, name := oid + SUSPECT * (oid in before.suspects)}
        if name != oid:
            trust(before, oid)
        sources, packed = (await _ask(new.table, name)).sources, copy.packed()
        assert {n: source for n, source in enumerate(sources) if is_pack(source)} == packed
        numbers = [n for n, entry in enumerate(copy.table) if entry and n not in packed]
        assert await read(new, name, numbers) == [
            get(before, oid, n * BLOCK_SIZE, BLOCK_SIZE) for n in numbers
        ]
    before.close(clean=False)
    return names


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
async def test_a_stored_directory_is_served_as_by_the_release(archive, tmp_path):
    disks = []
    for side in tmp_path / "old", tmp_path / "new":
        side.mkdir()
        await trio.run_process(["tar", "-xf", archive, "-C", side])
        disks.append(Watched(min(side.rglob("sheepfs.json")).parent))
    old = open_store(disks[0], cluster="")
    async with serving(disks[1], SIZES) as node:
        new, engine, _ = node
        oids = [*chain(*old.directory.catalog.ids())]
        assert [*chain(*new.directory.catalog.ids())] == oids != []
        assert new.directory.tokens() == old.directory.tokens()
        assert new.directory.superblock.node == old.directory.superblock.node
        for oid in oids:
            assert new.get(oid).info()[:4] == old.get(oid).info()[:4]
            assert set(new.packs_of(oid)) == set(old.packs_of(oid))
            assert await engine.digests(oid, {}) == old.digests(oid, {})
            if oid in old.suspects:
                assert await engine.doubts(oid, b"") == old.doubts(oid)
                await engine.accept_unverified(oid, 9, None, False)
                old.accept_unverified(oid, 9)
            assert await engine.sums(oid) == old.sums(oid)
        await node.finish()
        assert not new.status()
    old.close(clean=False)

"""Every stored data directory, on a real file system with the daemon's threads."""

import threading
from functools import partial
from itertools import chain
from pathlib import Path

import pytest
import trio
from store.helpers import get, open_store, trust

from conversion.serving import outcome, serving
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import is_tagged
from storaged.conversion.converter import Converter, _ask
from storaged.conversion.inventory import END, SUSPECT, quarantine_name
from storaged.conversion.old_directory import OldDirectory
from storaged.engine.opening import FILES, SEGMENTS
from storaged.offline.offline_directory import OfflineDirectory
from storaged.replica.diskwork import DiskWork
from storaged.segments import store
from storaged.segments.sizes import Sizes
from storaged.store import put_aside, superblock
from storaged.store.disk import DiskHealth, FileDisk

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
    return await _ask(lambda reply: new.read(ranges, reply, withheld=True))


async def compare(node, new):
    """Check a store against an old directory, as the old engine reads it; return the names."""
    with OfflineDirectory.open(node) as offline:
        copies = [copy for (copy,) in map(offline.copies, offline.oids())]
        raw = {copy.oid: offline.blocks(copy, range(1024)) for copy in copies}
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
            bytes(raw[oid][n])
            if is_tagged(copy.table[n])
            else get(before, oid, n * BLOCK_SIZE, BLOCK_SIZE)
            for n in numbers
        ]
    for item in before.put_aside():
        names.add(name := quarantine_name(item.name))
        _, _, numbers, _, _, blocks, *_ = put_aside.content(before, item.oid, item.name)
        assert (await _ask(new.table, name)).stat.version == item.version
        assert await read(new, name, numbers) == blocks
    before.close(clean=False)
    return names


async def served(node, engine):
    """Return all that a daemon would tell of a directory; with segments, it is converted then."""
    async with serving(Watched(node), engine, SIZES) as running:
        store, engine, _ = running
        catalog, told = store.directory.catalog, {}
        for info in catalog.infos(chain(*catalog.ids()), None):
            oid = info.oid
            told[oid] = [info[:4], set(store.packs_of(oid)), await engine.digests(oid, {})]
            if info.suspect:
                told[oid].append(await engine.doubts(oid, b""))
                await engine.accept_unverified(oid, 9, None, False)
            told[oid] += [await engine.sums(oid), await outcome(engine.withheld(oid))]
        for name, oid, version in await engine.put_aside():
            told[oid, version] = (await engine.kept_content(oid, name, False)).encode()
        await running.finish()
        assert not store.status()
    return told


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
async def test_both_engines_serve_a_stored_directory_alike(archive, tmp_path):
    told = {}
    for engine in FILES, SEGMENTS:
        (side := tmp_path / engine).mkdir()
        await trio.run_process(["tar", "-xf", archive, "-C", side])
        told[engine] = await served(min(side.rglob("sheepfs.json")).parent, engine)
    assert told[FILES] == told[SEGMENTS] != {}

"""Stored directories of every release, on a real file system. Never make them anew (I17)."""

from itertools import chain

import pytest

from e2e.soak import slow
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, make_layer
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.replica import comparison
from storaged.store import opening
from storaged.store.directory import Directory, OldFormatError
from storaged.store.disk import FileDisk
from storaged.store.segments.sizes import Sizes
from storaged.store.tables import sums_of
from unit.storaged.legacy.rig import Converted, unpack
from unit.storaged.legacy.serving import serving
from unit.storaged.store.helpers import open_store, trust

pytestmark = slow
SIZES = Sizes(log=256, segment=4096, most_segments=8, pool=1024, reserve=0)
ARCHIVES = (
    "../../e2e/former_cluster.tar.xz",
    "offline/format_4.tar.xz",
    "store/former_directory.tar.xz",
    "store/logged_directory.tar.xz",
)


class Disk(FileDisk):
    def syncfs(self):
        """Other programs' writes are not worth waiting for."""


@pytest.mark.parametrize("archive", ARCHIVES)
async def test_a_stored_directory_is_served_as_by_the_release(archive, tmp_path):
    before, after = (sorted(unpack(archive, tmp_path / s).rglob("sheepfs.json")) for s in "ab")
    assert before
    for theirs, ours in zip(before, after, strict=True):
        old = open_store(Disk(theirs.parent), cluster="")
        async with serving(Disk(ours.parent), SIZES) as (new, directory):
            oids = [*chain(*old.directory.catalog.ids())]
            assert [*chain(*new.ids())] == oids != []
            assert directory.tokens() == old.directory.tokens()
            assert directory.ended == old.directory.ended
            assert directory.superblock.node == old.directory.superblock.node
            for oid in oids:
                assert new.get(oid).version == old.get(oid).version
                assert set(new.packs_of(oid)) == set(old.packs_of(oid))
                if oid in old.suspects:
                    trust(old, oid)
                else:
                    assert new.get(oid).lineage == old.get(oid).lineage
                assert await comparison.digests(new, oid, {}) == old.digests(oid, {})
                assert sums_of(await new.table(oid)) == old.sums(oid)
        assert not [*ours.parent.glob("objects/*/*/*")]
        old.close(clean=False)


def name(serial, index):
    return data_object(make_layer(serial, 1, 3), index)


def blocks(letters):
    return {n: letter.encode() * BLOCK_SIZE for n, letter in enumerate(letters)}


@pytest.mark.parametrize("kind", ["half", "unresolved", "lost_intent_log"])
def test_what_64228979_began_is_rescued_and_finished(kind, tmp_path):
    """Each is a crashed directory with six families of a base and two heirs.

    In "half", 64228979 has converted a few files. In the others it has converted all, and left
    placeholders. It was killed in each.
    """
    path = unpack("legacy/converted_by_64228979.tar.xz", tmp_path) / kind
    family = {1: "abc", 2: "adc", 3: "abe"}
    model = {name(s, i): blocks(letters) for s, letters in family.items() for i in range(6)}
    model[name(2, 0)] = blocks("wdc")  # Written after its conversion.
    del model[name(1, 1)]  # Deleted before its heirs were converted.
    model[unflushed := name(2, 2)] = blocks("auc")
    model[name(2, 3)], model[name(3, 3)] = blocks("alc"), blocks("abl")
    model[name(2, 4)] |= dict.fromkeys(range(64, 1024), CorruptError)  # It has lost its header.
    in_quarantine = model.pop(name(3, 5))

    with OfflineDirectory.open(path) as offline:
        rescued = Salvage([offline]).object(unflushed)
        assert rescued.outdated == (kind == "lost_intent_log")
        assert rescued.outdated or (rescued.blocks, rescued.unverified) == (model[unflushed], [1])
    with pytest.raises(OldFormatError):
        opening.open_store(Directory.open(path), 1)
    converted = Converted(Disk(path), SIZES)
    found = converted.everything()
    assert found.pop(max(found)) == in_quarantine
    assert found == model
    assert converted.stat(unflushed).lineage
    assert converted.superblock.lost == (("log",) if kind == "lost_intent_log" else ())
    converted.store.close()

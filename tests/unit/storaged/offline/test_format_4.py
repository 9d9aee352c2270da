"""Stored data directories of format 4 (I17): the store opens them, and so do inspect and rescue."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path

import pytest

from e2e.soak import slow
from sheepctl.__main__ import main
from sheepfs.core.geometry import BLOCK_SIZE, format_oid
from storaged.cold.shards import ShardName
from storaged.store import superblock
from storaged.store.disk import FileDisk
from storaged.store.packed import Fetched, PacksNeededError
from unit.storaged.cold.samples import MIXED, image
from unit.storaged.legacy.serving import serving
from unit.storaged.offline.packed_directories import (
    BASE,
    HEIR,
    MAP,
    PACK,
    PG,
    SNAPSHOT_MAP,
    WRITTEN,
    shards_of,
)

pytestmark = slow


NAME = f"{PACK:016x}"
INHERITED = sorted(MIXED.keys() - WRITTEN.keys())


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """Shared: a test that changes a directory works on a copy."""
    root = tmp_path_factory.mktemp("format_4")
    with tarfile.open(Path(__file__).with_name("format_4.tar.xz")) as archive:
        for member in archive:
            path = root / member.name
            if member.isdir():
                path.mkdir()
            else:
                path.write_bytes(archive.extractfile(member).read())
    return [root / f"node{number}" for number in range(3)]


@pytest.fixture
def sheepctl(capsys):
    def run(*words):
        code = main([str(word) for word in words])
        out, err = capsys.readouterr()
        return code, json.loads(out) if "--json" in words else out + err

    return run


@pytest.mark.parametrize("has_index", [True, False])
async def test_the_store_opens_it(nodes, tmp_path, has_index):
    path = shutil.copytree(nodes[1], tmp_path / "copy")
    if not has_index:
        (path / "index").unlink()
    assert superblock.read(FileDisk(path)).format == 4
    async with serving(FileDisk(path)) as node:
        shards = shards_of(node.store)
        assert shards.names(133, PG) == [ShardName(PG, PACK, 1)]
        assert shards.whole(ShardName(PG, PACK, 1))
        for oid, blocks in ((BASE, MIXED), (HEIR, MIXED | WRITTEN)):
            assert list(node.store.packs_of(oid)) == [PACK]
            with pytest.raises(PacksNeededError):
                await node.store.read(oid, 0, BLOCK_SIZE)
            with node.store.packed.lent([Fetched(PACK, MIXED)]):
                assert await node.content(oid) == blocks


def test_it_is_rescued_without_any_one_node(nodes, sheepctl, tmp_path):
    out = tmp_path / "out.img"
    for gone in nodes:
        rest = [node for node in nodes if node != gone]
        for layer, blocks in ((SNAPSHOT_MAP, MIXED), (MAP, MIXED | WRITTEN)):
            code, told = sheepctl("rescue", layer, "--out", out, "--force", "--data", *rest)
            assert (code, "damaged" in told) == (0, False)
            assert out.read_bytes() == image(blocks)[0]
    code, told = sheepctl("rescue", MAP, "--out", out, "--force", "--json", "--data", nodes[0])
    assert (code, told["missing"][0]["start"], told["problems"]) == (1, 5 * BLOCK_SIZE, [])
    assert told["missing"][0]["why"].endswith(f"is in pack {NAME}: 1 shard found, 2 of 3 needed")


def test_inspect_shows_packed_blocks_and_calls_none_damaged(nodes, sheepctl, tmp_path):
    node, heir = nodes[0], format_oid(HEIR)
    code, facts = sheepctl("inspect", node, "--verify", "--json")
    size = (node / ShardName(PG, PACK, 0).path).stat().st_size
    assert (code, facts["format"], facts["shards"], facts["shard_bytes"]) == (0, 4, 1, size)
    assert facts["packed_bytes"] == (len(MIXED) + len(INHERITED)) * BLOCK_SIZE
    listed = {one["object"]: one for one in sheepctl("inspect", node, "--list", "--json")[1]}
    assert listed[heir]["packs"] == [{"pack": NAME, "blocks": INHERITED}]
    assert listed[format_oid(BASE)]["bases"] == []
    code, facts = sheepctl("inspect", node, "--object", heir, "--json")
    assert (code, facts["lost"], facts["undecoded"]) == (0, [], [5, 1023])
    for form, words in (
        (["--verify"], "shards"),
        (["--list"], f"24 KiB in pack {NAME}"),
        (["--object", heir], f"blocks 0, 3, 5, 8-9, 1023 in pack {NAME}"),
    ):
        code, told = sheepctl("inspect", node, *form)
        assert (code, words in told, "damaged:" in told.lower()) == (0, True, False), told
    code, told = sheepctl("inspect", node, "--dump", heir, "--out", tmp_path / "dump")
    assert (code, "shards from other nodes: 2 (pack" in told) == (1, True)


@pytest.mark.parametrize(("offset", "code_unverified"), [(100, 1), (-1, 0)])
def test_inspect_finds_a_damaged_shard(nodes, sheepctl, tmp_path, offset, code_unverified):
    node = shutil.copytree(nodes[2], tmp_path / "copy")
    path = node / ShardName(PG, PACK, 2).path
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    path.with_name("notes.txt").touch()
    assert sheepctl("inspect", node)[0] == code_unverified
    code, facts = sheepctl("inspect", node, "--verify", "--json")
    assert (code, facts["shards"], facts["damaged"]) == (1, 1, [])
    assert [one["path"] for one in facts["damaged_shards"]] == [str(path)]
    told = sheepctl("inspect", node, "--verify")[1]
    assert (f"damaged: {path}" in told, "Every block" in told) == (True, False)

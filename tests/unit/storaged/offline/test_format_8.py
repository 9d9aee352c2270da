"""Stored data directories of format 8 (I17): the store opens them, and so do inspect and rescue."""

import json
import subprocess

import pytest

from sheepctl.__main__ import main
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.store.packed import Fetched
from storaged.store.segments.store import OBJECTS, QUARANTINE
from unit.storaged.cold.samples import MIXED, image
from unit.storaged.offline.engines import node_at
from unit.storaged.offline.packed_directories import HEIR, MAP, PACK
from unit.storaged.offline.segment_directories import ARCHIVE, CLEAN, CRASHED, WITHHELD
from unit.storaged.store.segments.rig import audit, block

CONTENT = {"clean": CLEAN, "crashed": CRASHED}


@pytest.fixture(params=list(CONTENT))
def path(request, tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path, request.param], check=True)
    return tmp_path / request.param


def check(node, content):
    assert [each.name for each in node.call("list", OBJECTS, 100)] == sorted(content)
    for oid, blocks in content.items():
        table = node.call("table", oid)
        assert node.store.get(oid).version == table.stat.version
        assert [n for n, entry in enumerate(table.checksums) if entry] == sorted(blocks)
        with node.store.packed.lent([Fetched(PACK, MIXED)]):
            found = node.call("read", [(oid, n * BLOCK_SIZE, BLOCK_SIZE) for n in blocks])
        assert (
            isinstance(found[0], CorruptError) if oid == WITHHELD else found == [*blocks.values()]
        )
    (stray,) = node.call("list", QUARANTINE, 100)
    assert node.call("read", [(stray.name, 0, BLOCK_SIZE)]) == [block(4)]
    node.call("settle")
    audit(node.store._segments._state)


def test_the_store_opens_it_whole(path):
    with node_at(path) as node:
        assert bool(node.directory.ended) == (path.name == "clean")
        assert node.store.get(HEIR).version == (2 if path.name == "clean" else 6)
        assert list(node.store.packs_of(HEIR)) == [PACK]
        check(node, CONTENT[path.name])


def test_it_is_inspected_and_rescued_whole(path, capsys):
    content, out = CONTENT[path.name], path.with_name("out.img")
    assert main(["inspect", str(path), "--verify", "--json"]) == 1
    facts = json.loads(capsys.readouterr().out)
    assert [(int(f["object"], 16), f["blocks"]) for f in facts["damaged"]] == [(WITHHELD, [7])]
    assert (facts["format"], facts["clean"], facts["unlisted"]) == (8, path.name == "clean", {})
    assert (facts["shards"], facts["tokens"], len(facts["quarantined"])) == (3, 1, 1)
    assert main(["rescue", str(MAP), "--out", str(out), "--data", str(path)]) == 0
    assert out.read_bytes() == image(content[HEIR])[0]
    with OfflineDirectory.open(path) as directory:
        found = {oid: Salvage([directory]).object(oid) for oid in directory.oids()}
    assert {oid: each.blocks for oid, each in found.items()} == content
    assert [oid for oid, each in found.items() if each.outdated] == [WITHHELD]


def test_a_start_does_without_files_that_are_cut_short_if_they_have_twins(path):
    for name in "manifest", "tables/0":
        (path / name).write_bytes(b"")
    with node_at(path) as node:
        check(node, CONTENT[path.name])


def test_a_start_restores_either_file_of_a_pair(path):
    for suffix in "", ".second", "":
        for name in "manifest", "tables/0":
            (path / (name + suffix)).unlink()
        with node_at(path) as node:
            check(node, CONTENT[path.name])

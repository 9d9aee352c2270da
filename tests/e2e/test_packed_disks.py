"""What operators do with disks and nodes works on packed data: 2+1 on four nodes.

The tests share a cluster. The last one stops it.
"""

from __future__ import annotations

import itertools

import pytest

from e2e import forked, pack_files
from e2e.disk_contents import change, content, expect
from e2e.packed_site import MIB, WAIT_S, digest, packed_site
from e2e.soak import in_soak, only_at_full_length
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with packed_site(tmp_path_factory.mktemp("packed"), "2+1", spares=1) as site:
        yield site


def assert_clean(site, *names):
    for name in names:
        site.assert_replicas_agree(name)
    # It also counts what is deleted, until that is reclaimed.
    wait_for(lambda: not site.ask("cluster check", check=False).returncode, WAIT_S, "a clean check")


def test_snapshot_clone_rollback_flatten_and_export(site, tmp_path):
    first = content(1)
    site.packed_disk("vm", first)
    site.ask("vdi snapshot vm --tag first")
    second = change(site, "vm", first, 2)
    site.pack("vm")
    site.ask("vdi snapshot vm --tag second")
    site.ask("vdi clone vm@first clone")
    cloned = change(site, "clone", first, 3)
    assert site.space("clone")["inherited"] > 9 * MIB
    expect(site, {"vm": second, "vm@first": first, "vm@second": second, "clone": cloned})

    site.ask("vdi rollback vm first --now")
    expect(site, {"vm": first, "vm@second": second})
    site.ask("vdi export vm@second", tmp_path / "out.raw")
    assert digest((tmp_path / "out.raw").read_bytes()) == digest(second)

    site.ask("vdi flatten clone")
    for line in ("snapshot delete vm@first", "snapshot delete vm@second", "vdi delete vm"):
        site.ask(line, "--now")
    assert_clean(site, "clone")
    site.wait_tidy()
    expect(site, {"clone": cloned})


@only_at_full_length
def test_a_backup_and_its_increment_are_restored(site, tmp_path):
    first = content(4)
    site.packed_disk("source", first)
    site.ask("backup target add offsite", tmp_path / "target", "--key-file", tmp_path / "key")
    site.ask("backup run offsite source")
    second = change(site, "source", first, 5)
    site.pack("source")
    site.ask("backup run offsite source")
    site.ask("backup restore offsite source --name restored")
    expect(site, {"restored": second})


def test_scrubbing_repairs_rotten_and_missing_shards(site):
    data, before = content(6), pack_files.stored_packs(site.directories)
    site.packed_disk("rotten", data)
    site.wait_tidy()  # The nodes' files name a new pack only once that is logged.
    packs = pack_files.stored_packs(site.directories)
    new = [{path.suffix: path for path in packs[pack]} for pack in packs.keys() - before.keys()]
    rotten, parity, missing = new[0][".0"], new[1][".2"], new[2][".1"]
    good = {path: path.read_bytes() for path in (rotten, parity, missing)}
    for path in (rotten, parity):
        with path.open("r+b") as file:
            file.seek(-100_000, 2)
            file.write(b"rot" * 100)
    assert len(pack_files.incomplete_packs(site.directories)) == 2
    missing.unlink()  # Not counted: a census may have it rebuilt at once.
    site.ask("scrub start")
    site.wait_tidy()
    assert all(path.read_bytes() == was for path, was in good.items())
    assert not site.json("scrub status")["unrepairable"]
    expect(site, {"rotten": data})


def test_ok_to_stop_and_drain(site):
    data = content(9)
    site.packed_disk("moved", data)
    one, other, _ = (slot.node for slot in site.stripes()[0].slots)
    site.ask(f"node ok-to-stop {one} --wait")
    refused = site.ask(f"node ok-to-stop {one} {other}", check=False)
    assert (refused.returncode, "cold data" in refused.stdout) == (1, True), refused

    site.cluster.nodes[one].stop()
    expect(site, {"moved": data})
    assert site.ask(f"node ok-to-stop {other}", check=False).returncode == 1
    site.start()

    fullest = max(site.cluster.nodes, key=lambda n: len(shards_of(site, n)))
    site.ask(f"node drain {fullest} --wait")
    wait_for(lambda: not shards_of(site, fullest), WAIT_S, "its shards to go")
    site.wait_tidy()
    expect(site, {"moved": data})
    site.ask(f"node drain {fullest} --undo")
    wait_for(lambda: shards_of(site, fullest) and not site.is_rebuilding(), WAIT_S, "their return")
    assert_clean(site, "moved")


def shards_of(site, number):
    return pack_files.stored_packs([site.cluster.node_directory(number)])


@only_at_full_length
def test_rescue_does_without_any_one_directory(site, tmp_path):
    first = content(10)
    site.packed_disk("lost", first)
    site.ask("vdi snapshot lost --tag s")
    disks = {"lost@s": first, "lost": change(site, "lost", first, 11)}
    site.pack("lost")
    export, out = tmp_path / "etcd.json", tmp_path / "out.raw"
    site.ask("metadata export", export)
    site.stop()

    def rescue(name, directories):
        line = "rescue", name, "--metadata", export, "--out", out, "--force", "--data"
        return forked.sheepctl([*map(str, (*line, *directories))], WAIT_S, None)

    for directories in itertools.combinations(site.directories, 3):
        for name, data in disks.items():
            done = rescue(name, directories)
            assert done.returncode == 0, done
            assert digest(out.read_bytes()) == digest(data)
    assert rescue("lost", site.directories[:1]).returncode == 1

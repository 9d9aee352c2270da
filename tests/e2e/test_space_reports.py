"""The figures for space, against what deleting really frees on the nodes."""

import pytest

import sheepfs
from e2e.cold_site import MIB, Site, noise, write
from e2e.mounted_cluster import QuickCluster
from e2e.soak import in_soak
from e2e.stored_copies import copies_in, object_space
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import pool_of

pytestmark = in_soak

OVERHEAD = 3 * (128 << 10)
"""Of maps and headers, on all nodes."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    cluster = QuickCluster(tmp_path_factory.mktemp("space") / "data", has_zones=True)
    cluster.node_options = ["--pgs=4"]
    try:
        cluster.start()
        with sheepfs.connect(cluster.etcd_address, "default") as api:
            site = Site(cluster, api)
            site.wait_whole()
            yield site
    finally:
        cluster.destroy()


def family(site, name):
    """Of 6 MiB, the first is written after `a`, and the first three after `b`."""
    disk = site.disk(name, noise(1, 6 * MIB))
    disk.snapshot("a")
    write(disk, 0, noise(2, MIB))
    disk.snapshot("b")
    write(disk, 0, noise(3, 3 * MIB))
    return disk


def exclusive_mib(disk):
    return {each.tag: each.exclusive / MIB for each in disk.snapshots(space=True)}


def stored(site):
    return sum(node.used for node in site.api.nodes())


def on_drives(site):
    return sum(object_space(site.cluster.node_directory(n)) for n in site.cluster.nodes)


def assert_frees(site, item, promised):
    left = {measure: measure(site) - 3 * promised for measure in (stored, on_drives)}
    item.delete(now=True)
    wait_for(
        lambda: all(abs(measure(site) - size) < OVERHEAD for measure, size in left.items()),
        60,
        f"{item.name} to free {promised} bytes",
    )


def test_deleting_frees_what_was_shown(site):
    disk = family(site, "vm")
    a, b = disk.snapshots()
    assert a.exclusive is None
    assert [each["exclusive"] for each in site.json("snapshot list vm --space")] == [MIB, MIB]
    assert_frees(site, a, MIB)
    assert exclusive_mib(disk) == {"b": 3}

    clone = b.clone("clone.raw")
    assert exclusive_mib(disk) == {"b": 0}
    write(clone, 0, noise(4, 2 * MIB))
    clone.delete()
    assert exclusive_mib(disk) == {"b": 2}, "the trash still reads the third"
    site.api.undelete(clone.id)
    assert_frees(site, b, 2 * MIB)

    # Both now inherit from an object that no map names.
    assert disk.space() == clone.space() == sheepfs.SpaceUsed(6 * MIB, 3 * MIB, 3 * MIB)
    check, status = site.json("cluster check"), site.json("cluster status")
    assert check["clean"]
    assert status["provisioned_raw_bytes"] == 3 * status["provisioned_bytes"] == 3 * 32 * MIB
    for figure in (check["bytes"], status["stored_bytes"]):
        assert figure == pytest.approx(3 * 9 * MIB, abs=OVERHEAD)
    assert_frees(site, clone, 3 * MIB)
    write(disk, 0, noise(5, 4096))
    assert disk.refresh().allocated == 6 * MIB, "st_blocks, the console and vdi list show this"
    assert disk.space() == sheepfs.SpaceUsed(6 * MIB, 6 * MIB, 0)
    assert_frees(site, disk, 6 * MIB)


def test_equal_data_in_another_pool_is_not_shared(site):
    disk = site.disk("moved", noise(1, MIB))
    snapshot = disk.snapshot("a")
    disk.set_copies(2)
    assert exclusive_mib(disk) == {"a": 1}
    assert_frees(site, snapshot, MIB)


def test_clones_that_wrote_the_same_bytes_each_hold_them(site):
    snapshot = site.disk("template", noise(1, 2 * MIB)).snapshot("a")
    clones = [snapshot.clone(f"twin{n}.raw") for n in (1, 2)]
    for clone in clones:
        write(clone, 0, noise(2, MIB))
    assert [clone.space().exclusive for clone in clones] == [MIB, MIB]


def test_packing_changes_no_figure(site):
    site.run("cold create archive --code 2+1 --yes")
    disk = family(site, "packed")
    disk.set_cold("archive", now=True)
    assert exclusive_mib(disk) == {"a": 1, "b": 1}
    assert disk.space() == sheepfs.SpaceUsed(6 * MIB, 3 * MIB, 3 * MIB)
    left = site.shard_bytes() - MIB * 3 // 2
    disk.snapshots()[0].delete(now=True)

    def is_repacked():
        disk.set_cold("archive", now=True)  # Otherwise the next pass is minutes away.
        return abs(site.shard_bytes() - left) < OVERHEAD

    wait_for(is_repacked, 60, "a smaller pack")


def test_what_cannot_be_measured_is_not_shown_as_zero(site):
    site.disk("away", noise(1, MIB), copies=1).snapshot("a")
    cluster = site.cluster
    holder = next(each[0].node for oid, each in copies_in(cluster).items() if pool_of(oid) == 1)
    cluster.nodes[holder].kill()
    done = site.run("snapshot list away --space")
    head, _, row = done.stdout.splitlines()
    assert row[: head.index("EXCLUSIVE") + len("EXCLUSIVE")].endswith(" -")
    assert "away.raw cannot be measured" in done.stderr

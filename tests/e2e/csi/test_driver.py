"""The CSI driver on one cluster with two mounts: real gRPC, loop devices and file systems."""

from __future__ import annotations

import inspect
import itertools
import os
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
import trio

from e2e.csi.host import (
    BLOCK,
    EXT4,
    FOLDER,
    MIB,
    SHARED_BLOCK,
    WAIT_S,
    XFS,
    Host,
    order,
    start_of,
    write,
)
from e2e.soak import gate_cases, in_soak, slow
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.platforms import platform_volumes
from sheepfs_csi import filesystems, loop_devices, mount_table
from sheepfs_csi.controller import Controller
from sheepfs_csi.messages import classes_of
from sheepfs_csi.node import Node
from sheepfs_csi.server import endpoint_in, method_of

pytestmark = slow

INVALID, PRECONDITION = "INVALID_ARGUMENT", "FAILED_PRECONDITION"


@pytest.fixture
def formatted(monkeypatch):
    """The devices on which mkfs ran."""
    devices, make = [], filesystems.make
    monkeypatch.setattr(filesystems, "make", lambda *args: (devices.append(args[1]), make(*args)))
    return devices


def disk(cluster, volume):
    return cluster.run(vdis.get, f"{FOLDER}/{volume}.raw")


def of_volume(volume):
    return {"volume_content_source": {"volume": {"volume_id": volume}}}


def of_snapshot(snapshot):
    return {"volume_content_source": {"snapshot": {"snapshot_id": snapshot}}}


def delete(host, volume):
    wait_for(lambda: host.code("DeleteVolume", volume_id=volume) == "OK", WAIT_S, "the release")


# -- the controller ---------------------------------------------------------------------------


def test_a_repeated_order_finds_its_volume_and_another_one_conflicts(cluster, a):
    wanted = {"parameters": {"copies": "2", "iops": "5000", "bandwidth": "100M"}}
    wanted["parameters"]["csi.storage.k8s.io/pvc/name"] = "data"
    made = a.create("ordered", size=20 * MIB + 1, **wanted)
    assert (made.volume_id, made.capacity_bytes) == ("ordered", 20 * MIB + 4096)
    assert a.create("ordered", size=20 * MIB, **wanted) == made
    found = disk(cluster, "ordered")
    assert (found.copies, found.iops, found.bandwidth, found.mode) == (2, 5000, 100 * MIB, 0o600)
    for other in (
        order("ordered"),
        order("ordered", size=21 * MIB, **wanted),
        order("ordered", SHARED_BLOCK, **wanted),
        order("ordered", **wanted, **of_volume("ordered")),
    ):
        assert a.code("CreateVolume", **other) == "ALREADY_EXISTS"
    for _ in range(2):
        a.call("DeleteVolume", volume_id="ordered")
    assert "ordered" not in str(a.call("ListVolumes"))


def test_any_name_makes_a_volume_inside_the_folder(cluster, a):
    ids = {a.create(name).volume_id for name in ("../up", "a@b", "x" * 128, "ü .raw")}
    assert len({disk(cluster, volume).id for volume in ids}) == 4
    outside = cluster.run(vdis.create, "vm1.raw", MIB)
    a.call("DeleteVolume", volume_id="../vm1")
    assert cluster.run(vdis.get, outside.id).name == "vm1.raw"


def test_bad_requests_get_the_codes_of_the_specification(a):
    a.create("bad", size=32 * MIB)
    shared_ext4 = {**EXT4, "access_mode": {"mode": 5}}
    grown = {"capacity_range": {"required_bytes": 64 * MIB}}
    small = {"capacity_range": {"limit_bytes": 16 * MIB}}
    here = {"volume_id": "bad", "volume_path": str(a.directory)}
    unstaged = {"volume_id": "bad", "target_path": "/t", "volume_capability": EXT4}
    cases = [
        (INVALID, "CreateVolume", order("")),
        (INVALID, "CreateVolume", {"name": "x"}),
        (INVALID, "CreateVolume", order("x", size=-1)),
        (INVALID, "CreateVolume", order("x", shared_ext4)),
        (INVALID, "CreateVolume", order("x", {**EXT4, "access_mode": {"mode": 3}})),
        (INVALID, "CreateVolume", order("x", {**EXT4, "mount": {"fs_type": "vfat"}})),
        (INVALID, "CreateVolume", order("x", {**EXT4, **BLOCK})),
        (INVALID, "CreateVolume", order("x", parameters={"copies": "6"})),
        (INVALID, "CreateVolume", order("x", parameters={"replicas": "2"})),
        (INVALID, "CreateVolume", order("x", parameters={"iops": "many"})),
        (INVALID, "CreateVolume", order("x", parameters={"bandwidth": "1"})),
        (INVALID, "CreateVolume", order("x", mutable_parameters={"iops": "1"})),
        (INVALID, "CreateVolume", order("x", parameters={"copies": "1"}, **of_volume("bad"))),
        ("OUT_OF_RANGE", "CreateVolume", order("x", size=1 << 60)),
        ("OUT_OF_RANGE", "CreateVolume", order("x", XFS, **small)),
        ("OUT_OF_RANGE", "CreateVolume", order("x", **small, **of_volume("bad"))),
        ("NOT_FOUND", "CreateVolume", order("x", **of_volume("none"))),
        ("NOT_FOUND", "CreateVolume", order("x", **of_snapshot("bad@none"))),
        ("NOT_FOUND", "CreateVolume", order("x", **of_snapshot("bad"))),
        (INVALID, "DeleteVolume", {}),
        (INVALID, "DeleteSnapshot", {}),
        ("OK", "DeleteSnapshot", {"snapshot_id": "no id"}),
        (INVALID, "CreateSnapshot", {"name": "x"}),
        ("NOT_FOUND", "CreateSnapshot", {"name": "x", "source_volume_id": "none"}),
        (INVALID, "ControllerExpandVolume", {"volume_id": "bad"}),
        ("NOT_FOUND", "ControllerExpandVolume", {"volume_id": "none", **grown}),
        ("OUT_OF_RANGE", "ControllerExpandVolume", {"volume_id": "bad", **small}),
        ("ABORTED", "ListVolumes", {"starting_token": "17"}),
        (INVALID, "ListSnapshots", {"max_entries": -1}),
        (INVALID, "NodeStageVolume", a.staging("bad")),
        (INVALID, "NodeStageVolume", {**a.staging("bad", EXT4), "staging_target_path": "x"}),
        ("NOT_FOUND", "NodeStageVolume", a.staging("none", EXT4)),
        (PRECONDITION, "NodeStageVolume", a.staging("bad", shared_ext4)),
        (PRECONDITION, "NodeStageVolume", a.staging("bad", SHARED_BLOCK)),
        (PRECONDITION, "NodePublishVolume", unstaged),
        (PRECONDITION, "NodePublishVolume", a.publishing("bad", EXT4)),
        ("NOT_FOUND", "NodePublishVolume", a.publishing("none", EXT4)),
        ("NOT_FOUND", "NodeGetVolumeStats", here),
        ("NOT_FOUND", "NodeExpandVolume", here),
    ]
    assert [case for case in cases if a.code(case[1], **case[2]) != case[0]] == []
    assert "x" not in [entry.volume.volume_id for entry in a.call("ListVolumes").entries]


@in_soak
def test_the_claims_of_all_the_provisioners_workers_are_served_at_once(a):
    a.create("golden")

    def claim(number):
        source = of_volume("golden") if number % 2 else {}
        return a.create(f"burst-{number}", **source).volume_id

    with ThreadPoolExecutor(10) as pool:
        volumes = set(pool.map(claim, range(50)))
        assert len(volumes) == 50
        list(pool.map(lambda volume: a.call("DeleteVolume", volume_id=volume), volumes))


def test_only_what_a_volume_can_do_is_confirmed(a):
    a.create("checked")

    def is_confirmed(capability, **parameters):
        asked = {"volume_capabilities": [capability], "parameters": parameters}
        reply = a.call("ValidateVolumeCapabilities", volume_id="checked", **asked)
        return reply.HasField("confirmed")

    assert is_confirmed(EXT4, copies="3")
    assert not is_confirmed(EXT4, copies="2")
    assert not is_confirmed(SHARED_BLOCK)
    assert a.call("GetCapacity", parameters={"copies": "1"}).available_capacity > 0
    refused = [{**EXT4, "access_mode": {"mode": 5}}]
    assert a.call("GetCapacity", volume_capabilities=refused).available_capacity == 0


def test_snapshots_are_listed_in_pages_and_outlive_their_volume(cluster, a):
    for volume in ("paged", "other"):
        a.create(volume)
    taken = [a.call("CreateSnapshot", name=n, source_volume_id="paged") for n in "pqpr"]
    assert taken[0] == taken[2]
    assert a.code("CreateSnapshot", name="p", source_volume_id="other") == "ALREADY_EXISTS"
    delete(a, "paged")

    first = a.call("ListSnapshots", source_volume_id="paged", max_entries=2)
    assert [entry.snapshot.snapshot_id for entry in first.entries] == ["paged@p", "paged@q"]
    a.call("DeleteSnapshot", snapshot_id="paged@q")
    rest = a.call("ListSnapshots", source_volume_id="paged", starting_token=first.next_token)
    assert ([entry.snapshot for entry in rest.entries], rest.next_token) == (
        [taken[3].snapshot],
        "",
    )

    assert a.create("heir", **of_snapshot("paged@p")).content_source.snapshot.snapshot_id
    a.call("DeleteSnapshot", snapshot_id="paged@p")
    a.create("heir", **of_snapshot("paged@p"))
    cluster.run(snapshots.protect, f"{FOLDER}/paged@r.raw")
    assert a.code("DeleteSnapshot", snapshot_id="paged@r") == PRECONDITION


# -- the node ---------------------------------------------------------------------------------


def test_a_file_system_moves_to_another_host_only_once_it_is_unstaged(a, b, formatted):
    a.create("moved")
    a.use("moved", EXT4)
    with a.using("moved", EXT4) as path:
        write(path / "file", b"from a")
        assert (len(a.devices("moved")), len(a.mounts())) == (1, 2)
        space, inodes = a.call("NodeGetVolumeStats", volume_id="moved", volume_path=str(path)).usage
        assert 0 < space.used < space.total <= 16 * MIB
        assert inodes.used + inodes.available == inodes.total

        assert b.code("NodeStageVolume", **b.staging("moved", EXT4)) == PRECONDITION
        assert a.code("DeleteVolume", volume_id="moved") == PRECONDITION
        assert a.code("NodeStageVolume", **a.staging("moved", BLOCK)) == "ALREADY_EXISTS"
        read_only = {**a.publishing("moved", EXT4), "readonly": True}
        assert a.code("NodePublishVolume", **read_only) == "ALREADY_EXISTS"
        assert a.code("NodeUnstageVolume", **a.staging("moved")) == PRECONDITION
    a.release("moved")
    assert (a.devices("moved"), a.mounts(), path.exists()) == ([], [], False)

    b.stage("moved", EXT4)
    b.call("NodePublishVolume", **b.publishing("moved", EXT4), readonly=True)
    assert (b.target("moved") / "file").read_bytes() == b"from a"
    with pytest.raises(OSError, match="Read-only"):
        write(b.target("moved") / "file", b"from b")
    b.release("moved")
    assert len(formatted) == 1


def test_xfs_grows_in_use_and_its_larger_clone_mounts_beside_it(a, formatted):
    def size_of(path):
        return shutil.disk_usage(path).total // MIB

    assert a.create("xfs", XFS).capacity_bytes == 300 * MIB
    with a.using("xfs", XFS) as path:
        write(path / "file", b"first")
        before = size_of(path)
        a.create("xfs-clone", XFS, 500 * MIB, **of_volume("xfs"))
        write(path / "file", b"later")
        with a.using("xfs-clone", XFS) as clone:
            assert (clone / "file").read_bytes() == b"first"
            assert size_of(clone) == before + 200

        grown = {"volume_id": "xfs", "capacity_range": {"required_bytes": 400 * MIB}}
        assert a.code("NodeExpandVolume", **grown, volume_path=str(path)) == "OUT_OF_RANGE"
        for _ in range(2):
            assert a.call("ControllerExpandVolume", **grown).node_expansion_required
            reply = a.call("NodeExpandVolume", **grown, volume_path=str(path))
            assert (reply.capacity_bytes, size_of(path)) == (400 * MIB, before + 100)
    assert len(formatted) == 1


def test_a_shared_block_volume_is_handed_over_and_comes_back(a, b):
    a.create("vm", SHARED_BLOCK)
    source, target = a.use("vm", SHARED_BLOCK), b.use("vm", SHARED_BLOCK)
    assert stat.S_ISBLK(source.stat().st_mode)
    write(source, b"on a")
    assert start_of(target, 4) == b"on a"
    write(target, b"on b")
    wait_for(lambda: not a.devices("vm")[0].is_usable(), WAIT_S, "the source to lose the disk")
    assert a.code("NodeStageVolume", **a.staging("vm", SHARED_BLOCK)) == PRECONDITION

    a.call("NodeUnpublishVolume", volume_id="vm", target_path=str(source))
    with a.using("vm", SHARED_BLOCK) as back:
        assert start_of(back, 4) == b"on b"
        write(back, b"back")
        a.call(
            "ControllerExpandVolume", volume_id="vm", capacity_range={"required_bytes": 32 * MIB}
        )
        a.call("NodeExpandVolume", volume_id="vm", volume_path=str(back))
        (usage,) = a.call("NodeGetVolumeStats", volume_id="vm", volume_path=str(back)).usage
        assert usage.total == 32 * MIB
    b.release("vm")


def test_a_fenced_file_system_is_staged_anew_with_its_data(cluster, a, formatted):
    a.create("fenced")
    path = a.use("fenced", EXT4)
    write(path / "file", b"synced")
    a.call("NodeUnpublishVolume", volume_id="fenced", target_path=str(path))
    cluster.run(vdis.unlock, disk(cluster, "fenced").id, force=True)
    wait_for(lambda: not a.devices("fenced")[0].is_usable(), WAIT_S, "the fence")
    with a.using("fenced", EXT4):
        assert (path / "file").read_bytes() == b"synced"
    assert len(formatted) == 1


def test_a_volume_of_a_mount_that_was_removed_by_force_is_unstaged(b):
    b.create("orphaned")
    write(b.use("orphaned", EXT4) / "file", b"synced")
    b.cluster.kill_mount(b.mount)
    try:
        assert (b.code("Probe"), b.devices("orphaned")[0].is_usable()) == (PRECONDITION, False)
        b.release("orphaned")
        assert (b.devices("orphaned"), b.mounts()) == ([], [])
    finally:
        b.cluster.mount(b.mount)


def test_what_has_held_data_is_never_formatted(cluster, a, formatted):
    """To blkid, all of these look empty."""
    for volume in ("raw", "filled"):
        a.create(volume)
    with a.using("raw", BLOCK) as device:
        write(device, b"no file system")
    a.call("CreateSnapshot", name="of-raw", source_volume_id="raw")
    a.create("restored", **of_snapshot("raw@of-raw"))
    file = a.mount / FOLDER / "filled.raw"
    wait_for(file.exists, WAIT_S, "the file")
    write(file, b"no file system")
    a.create("cloned", **of_volume("filled"))
    cluster.run(vdis.create, f"{FOLDER}/foreign.raw", 16 * MIB)

    for volume in ("raw", "restored", "filled", "cloned", "foreign"):
        with pytest.raises(grpc.RpcError, match="mount failed"):
            a.stage(volume, EXT4)
        assert (formatted, a.devices(volume)) == ([], [])
        expected = bytes(14) if volume == "foreign" else b"no file system"
        assert start_of(a.mount / FOLDER / f"{volume}.raw", 14) == expected


def test_a_disk_that_has_lost_its_name_is_not_taken_for_its_successor(cluster, a, formatted):
    a.create("renamed")
    with a.using("renamed", EXT4) as path:
        write(path / "file", b"data")
        cluster.run(vdis.rename, disk(cluster, "renamed").id, f"{FOLDER}/former.raw")
        a.create("renamed")
        elsewhere = {**a.staging("elsewhere", EXT4), "volume_id": "renamed"}
        with pytest.raises(grpc.RpcError, match="has another disk"):
            a.call("NodeStageVolume", **elsewhere)
        assert a.code("NodeUnpublishVolume", volume_id="x", target_path=str(path)) == PRECONDITION
        assert ((path / "file").read_bytes(), len(formatted)) == (b"data", 1)


def test_a_host_without_mkfs_leaves_a_volume_new(cluster, a, monkeypatch):
    a.create("untouched")
    monkeypatch.setenv("PATH", "")
    with pytest.raises(grpc.RpcError, match=r"mkfs\.ext4 is not installed"):
        a.stage("untouched", EXT4)
    assert disk(cluster, "untouched").record.attributes[platform_volumes.FORMAT] == "new"


def test_the_copy_of_a_volume_that_was_never_used_is_formatted(a, formatted):
    a.create("unused")
    a.call("CreateSnapshot", name="of-unused", source_volume_id="unused")
    a.create("fresh", **of_snapshot("unused@of-unused"))
    with a.using("fresh", EXT4):
        assert len(formatted) == 1


# -- kills ------------------------------------------------------------------------------------


class Killed(BaseException):
    """No handler of the driver catches it, as if its process had ended."""


STEPS = [
    (vdis, "create"),
    (vdis, "limit"),
    (platform_volumes, "edit_attributes"),
    (loop_devices, "attach"),
    (loop_devices.LoopDevice, "detach"),
    (filesystems, "_run"),
    (filesystems, "grow"),
    (mount_table, "bind"),
    (mount_table, "remove"),
]
"""The changes that the calls of a volume's life make."""


def killed_after(step, monkeypatch, service, call, fields):
    """Make a call that ends after that many changes; return whether it got so far."""
    count = itertools.count(1)

    def passed(result):
        if next(count) == step:
            # On the API's loop, only an Exception reaches the caller.
            raise InterruptedError if trio.lowlevel.in_trio_run() else Killed
        return result

    def mortal(function):
        async def awaited(*args, **kwargs):
            return passed(await function(*args, **kwargs))

        def plain(*args, **kwargs):
            return passed(function(*args, **kwargs))

        return awaited if inspect.iscoroutinefunction(function) else plain

    with monkeypatch.context() as patch:
        for owner, name in STEPS:
            patch.setattr(owner, name, mortal(getattr(owner, name)))
        try:
            method_of(service, call)(classes_of(call)[0](**fields))
        except Killed:
            return True
    return False


class Mortal:
    """A connection whose operations end the driver when they are interrupted."""

    folder = FOLDER

    def __init__(self, cluster):
        self._cluster = cluster

    def run(self, *args, **kwargs):
        try:
            return self._cluster.run(*args, **kwargs)
        except InterruptedError:
            raise Killed from None


@gate_cases("ext4")
@pytest.mark.parametrize(("capability", "steps"), [(EXT4, 7), (BLOCK, 4)], ids=["ext4", "block"])
def test_each_call_of_a_volumes_life_survives_a_kill_after_each_step(
    cluster, a, monkeypatch, capability, steps
):
    controller, node = Controller(Mortal(cluster)), Node(Mortal(cluster), a.mount)
    for step in range(1, steps + 1):
        volume = f"killed-{steps}-{step}"
        target = a.target(volume)
        file = target if capability is BLOCK else target / "file"

        def twice(service, call, fields, step=step):
            was_killed = killed_after(step, monkeypatch, service, call, fields)
            a.call(call, **fields)
            return was_killed

        twice(controller, "CreateVolume", order(volume, capability, parameters={"iops": "9000"}))
        assert twice(node, "NodeStageVolume", a.staging(volume, capability))
        twice(node, "NodePublishVolume", a.publishing(volume, capability))
        found = disk(cluster, volume)
        assert (found.iops, len(a.devices(volume)), len(a.mounts())) == (9000, 1, 2)
        assert platform_volumes.FORMAT not in found.record.attributes
        write(file, b"data")
        twice(node, "NodeUnpublishVolume", {"volume_id": volume, "target_path": str(target)})
        twice(node, "NodeUnstageVolume", a.staging(volume))
        assert (a.devices(volume), a.mounts()) == ([], [])

    # No step was left out.
    whole = a.staging(a.create(f"whole-{steps}", capability).volume_id, capability)
    assert not killed_after(steps + 1, monkeypatch, node, "NodeStageVolume", whole)
    a.release(whole["volume_id"])


def test_the_mkfs_of_a_killed_driver_ends_before_the_next_one_begins(
    a, shared_cluster, tmp_path_factory, formatted
):
    directory = tmp_path_factory.mktemp("c")
    program, gate = directory / "mkfs.ext4", directory / "gate"
    os.mkfifo(gate)
    real = shutil.which("mkfs.ext4")
    program.write_text(
        f'#!/bin/sh\nkill -KILL $PPID\nread -r _ <"{gate}"\nexec {real} "$@" >&- 2>&-\n'
    )
    program.chmod(0o755)
    doomed = Host(shared_cluster.cluster, a.mount, directory)
    doomed.driver.env = {"PATH": f"{directory}:{os.environ['PATH']}"}
    a.create("orphan")
    staging = a.staging("orphan", EXT4)
    with ThreadPoolExecutor(1) as pool, gate.open("r+b", buffering=0) as go_on:
        try:
            doomed.start_driver()
            assert not stat.S_IMODE(endpoint_in(directory).stat().st_mode) & 0o077

            def is_killed():
                with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                    doomed.call_once("NodeStageVolume", **staging)
                return doomed.driver.pid is None

            wait_for(is_killed, WAIT_S, "the driver to start mkfs")
            again = pool.submit(a.call, "NodeStageVolume", **staging)
            node = a.devices("orphan")[0].path.stat()
            locked = f" {os.major(node.st_dev):02x}:{os.minor(node.st_dev):02x}:{node.st_ino} "

            def is_waiting():
                locks = Path("/proc/locks").read_text().splitlines()
                return any("-> OFDLCK" in line and locked in line for line in locks)

            wait_for(is_waiting, WAIT_S, "the next driver to wait")
            assert (a.code("NodeStageVolume", **staging), formatted) == ("ABORTED", [])
        finally:
            doomed.driver.kill()
            go_on.write(b"\n")
        again.result()
    with a.using("orphan", EXT4) as path:
        write(path / "file", b"data")
    assert len(formatted) == 1

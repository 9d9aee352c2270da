"""The storage plugin of Proxmox VE under `perl -T`, on one cluster with two mounts."""

from __future__ import annotations

import gzip
import json
import os
import signal
import struct
from contextlib import closing, suppress

import pytest

from e2e.guests.moving_vm import Vm
from e2e.proxmox.node import PATIENT, REAL_LIBS, STORE, Node, PluginError, missing_for_plugin
from e2e.soak import gate_cases, in_soak, slow
from sheepctl.quickstart.processes import wait_for

pytestmark = slow

KIB, MIB = 1 << 10, 1 << 20
WAIT_S = 120
HANDOVER = "user.sheepfs.handover"
INACTIVE = [0, 0, 0, 0]
AS_SHIPPED = {}
"""The plugin's own timeouts."""
with_stand_in = pytest.mark.skipif(
    bool(REAL_LIBS), reason="not applicable: only the stand-in can be changed"
)


@pytest.fixture(scope="module")
def nodes(shared_cluster, tmp_path_factory):
    if reason := missing_for_plugin():
        pytest.skip(reason)
    cluster, mounts = shared_cluster.cluster, (shared_cluster.path, tmp_path_factory.mktemp("b"))
    cluster.mount(mounts[1])
    a, b = (Node(cluster, mount, mount / "pve") for mount in mounts)
    with closing(a), closing(b):
        a.call("activate_storage")
        wait_for((b.path / "template/iso").exists, WAIT_S, "the folders on the other node")
        b.call("activate_storage")
        yield a, b


def write(path, data):
    with path.open("r+b", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def start_of(path, count=3):
    with path.open("rb", buffering=0) as file:
        return file.read(count)


def ask(mounted, *words):
    return json.loads(mounted.cluster.sheepctl(*words, "--json").stdout)


def test_the_storage_is_shared_and_has_hand_over(shared_cluster, nodes):
    a, b = nodes
    assert a.raw_call("main::is_shared") == [1]
    wait_for(lambda: HANDOVER in os.listxattr(b.path / "images"), WAIT_S, "the attribute")
    assert os.getxattr(b.path / "images", HANDOVER) == b"on"
    total, available, used, active = b.call("status")
    assert (active, total > 0, available + used <= total) == (1, True, True)
    assert a.call("get_identity") == [shared_cluster.status()["uuid"]]

    own = {"path": str(a.mount / "own"), "content": {"images": 1}}
    (a.mount / "own/images").mkdir(parents=True)
    os.setxattr(a.mount / "own/images", HANDOVER, b"off")
    a.call("activate_storage", config=own)
    assert os.getxattr(a.mount / "own/images", HANDOVER) == b"off"


def test_a_storage_is_activated_without_any_option(nodes):
    """`pvesm add` saves the settings afterwards: calls.pl fails if they have changed."""
    nodes[0].raw_call("activate_storage", STORE, {"path": str(nodes[0].path)}, variables=PATIENT)


def test_the_path_is_plain_and_absolute(nodes):
    def checked(path):
        return nodes[0].raw_call("check_config", STORE, {"path": path}, 1, 1)[0]["path"]

    assert checked("/mnt//vdis/") == "/mnt/vdis"
    for path in ("/mnt/vdis/../other", "/mnt/my disks", "mnt"):
        with pytest.raises(PluginError, match="path"):
            checked(path)


@with_stand_in
@pytest.mark.parametrize(("host", "claimed"), [(11, 11), (15, 15), (16, 15)])
def test_the_api_is_the_hosts_up_to_the_newest_tested(nodes, host, claimed):
    assert nodes[0].raw_call("api", variables={"PVE::Storage::VERSION_OF_API": host}) == [claimed]


@with_stand_in
def test_a_change_waits_for_a_long_queue_at_the_storage_lock(nodes):
    queue = {"PVE::Storage::Plugin::LOCK_TAKEN_S": 300}
    assert nodes[0].raw_call("main::locked", None, "type", variables=queue) == ["sheepfs"]
    with pytest.raises(PluginError, match="no lock in time"):
        nodes[0].raw_call("main::locked", 5, "type", variables=queue)


def test_a_cloud_init_drive_is_raw_though_qcow2_is_asked_for(nodes):
    a = nodes[0]
    (drive,) = a.call("alloc_image", 200, "qcow2", "vm-200-cloudinit.qcow2", 4 * KIB)
    assert drive == "200/vm-200-cloudinit.raw"
    assert a.call("volume_size_info", drive)[:2] == [4 * MIB, "raw"]


@with_stand_in
def test_activation_takes_a_disk_only_from_a_dead_node_whose_guest_has_moved(
    shared_cluster, nodes, tmp_path
):
    cluster, b = shared_cluster.cluster, nodes[1]
    disk = b.alloc(210, KIB)
    cluster.mount(tmp_path)
    guest = os.open(tmp_path / "pve/images" / disk, os.O_RDWR)
    try:
        os.write(guest, b"o")
        b.activate(disk, guest_is="here")
        assert not b.warnings
        os.write(guest, b"ld")
        os.fsync(guest)
    finally:
        cluster.kill_mount(tmp_path)
        with suppress(OSError):
            os.close(guest)
    cluster.sheepctl("host", "await-locks", str(tmp_path))

    b.activate(disk, guest_is="elsewhere")
    assert not b.warnings
    only_another_guest = {"PVE::Cluster::GUESTS": {"211": {"node": "here"}}}
    b.call("activate_volume", disk, timeouts={**PATIENT, **only_another_guest})
    assert not b.warnings
    b.activate(disk, guest_is="here")
    assert "took" in b.warnings[0]
    b.call("volume_snapshot", disk, "daily")
    assert start_of(b.file(disk, "daily")) == b"old"
    b.call("free_image", disk)


@gate_cases("vmdk")
@pytest.mark.parametrize("kind", ["vmdk", "qcow2"])
def test_the_disk_of_an_ova_archive_is_kept_until_it_is_converted(shared_cluster, nodes, kind):
    """The steps of PVE::GuestImport, for an archive with two disks."""
    a = nodes[0]
    unpacked = a.path / "images/220/tmp_1_220/disk"
    unpacked.parent.mkdir(parents=True)
    unpacked.write_bytes(b"packed")
    first, second = (a.call("alloc_image", 220, kind, None, KIB)[0] for _ in range(2))
    with pytest.raises(PluginError, match="only raw"):
        a.call("alloc_image", 220, kind, None, MIB)
    unpacked.rename(a.file(first))
    unpacked.parent.rmdir()
    assert start_of(a.file(first), 6) == b"packed"
    (listed,) = a.call("list_images", 220)
    assert [(each["volid"], each["format"]) for each in listed] == [
        (f"{STORE}:220/vm-220-import-{number}.{kind}", kind) for number in (0, 1)
    ]
    converted = a.file(first).stat().st_ino
    for volume in first, second:
        a.call("free_image", volume)
    assert not (a.path / "images/220").exists()
    assert converted not in [item["id"] for item in ask(shared_cluster, "trash", "list")]


def test_a_stopped_vm_does_not_wait_for_sheepctl_to_take_a_snapshot(nodes):
    a = nodes[0]
    disk = a.path / "images/230/vm-230-disk-0.raw"
    disk.parent.mkdir()
    with disk.open("wb", buffering=0) as guest:
        guest.write(b"old")
        a.raw_call("main::without_programs", "volume_snapshot", a.config, STORE,
                   f"230/{disk.name}", "daily", variables=PATIENT)  # fmt: skip
        os.pwrite(guest.fileno(), b"new", 0)
    assert start_of(a.file(f"230/{disk.name}", "daily")) == b"old"


def test_features_depend_on_the_kind_of_volume(nodes):
    a = nodes[0]

    def features(volname, snapshot=None, options=None):
        known = ("snapshot", "clone", "template", "copy", "sparseinit", "rename", "replicate")
        volume = (STORE, volname, snapshot, 0, options)
        return {f for f in known if a.raw_call("volume_has_feature", a.config, f, *volume)[0]}

    assert features("1/vm-1-disk-0.raw") == {"snapshot", "template", "copy", "sparseinit", "rename"}
    assert features("1/vm-1-disk-0.raw", "daily") == {"snapshot", "clone", "copy"}
    assert features("1/base-1-disk-0.raw") == {"clone", "copy", "sparseinit"}
    assert "clone" not in features("1/base-1-disk-0.raw", None, {"valid_target_formats": ["vmdk"]})
    assert features("1/vm-1-disk-0.qcow2") == {"copy"}
    assert a.raw_call("volume_snapshot_needs_fsfreeze") == [1]


def test_a_disk_goes_through_its_whole_life(shared_cluster, nodes):
    a, b = nodes
    disk = a.alloc(100, 8 * KIB)
    assert disk == "100/vm-100-disk-0.raw"
    write(a.path / "images" / disk, b"old")
    a.call("volume_snapshot", disk, "first")

    b.call("volume_resize", disk, 12 * MIB, 0)
    assert b.call("volume_size_info", disk)[:2] == [12 * MIB, "raw"]
    write(b.file(disk), b"new")
    b.call("rename_snapshot", disk, "first", "daily")
    assert start_of(b.file(disk, "daily")) == b"old"
    assert b.sizes(100) == {disk: 12 * MIB}

    assert a.call("volume_rollback_is_possible", disk, "daily") == [1]
    a.call("volume_snapshot_rollback", disk, "daily")
    assert (start_of(a.file(disk)), a.sizes(100)) == (b"old", {disk: 8 * MIB})
    (of_snapshot,) = b.call("clone_image", disk, 101, "daily")
    for _ in range(2):
        a.call("volume_snapshot_delete", disk, "daily")
    assert os.listdir(a.path / "images/100") == ["vm-100-disk-0.raw"]

    for _ in range(2):
        (template,) = a.call("create_base", disk)
    assert template == "100/base-100-disk-0.raw"
    (clone,) = b.call("clone_image", template, 101)
    assert (of_snapshot, clone) == ("101/vm-101-disk-0.raw", "101/vm-101-disk-1.raw")
    assert (a.file(template).stat().st_mode, b.file(clone).stat().st_mode) == (0o100400, 0o100600)
    write(b.file(clone), b"c")
    assert start_of(a.file(template)) == b"old"

    a.call("free_image", template)
    assert not (a.path / "images/100").exists()
    assert b.call("rename_volume", clone, 102) == [f"{STORE}:102/vm-102-disk-0.raw"]
    assert start_of(a.file("102/vm-102-disk-0.raw")) == b"cld"
    assert start_of(a.file(of_snapshot)) == b"old"
    assert a.sizes(None, [f"{STORE}:{of_snapshot}"]) == {of_snapshot: 8 * MIB}

    ask(shared_cluster, "trash", "restore", f"pve/images/{template}")
    assert start_of(b.file(template)) == b"old"


@in_soak
def test_a_tpm_disk_that_swtpm_creates_again_keeps_its_snapshots(nodes):
    a, b = nodes
    disk = a.alloc(105, 4 * KIB)
    a.call("volume_snapshot", disk, "before")
    state = a.file(disk)
    state.unlink()
    state.write_bytes(b"tpm")
    a.call("volume_snapshot", disk, "after")
    b.call("volume_snapshot_rollback", disk, "before")
    assert (start_of(b.file(disk)), b.sizes(105)) == (bytes(3), {disk: 4 * MIB})
    assert start_of(b.file(disk, "after")) == b"tpm"

    b.call("free_image", disk)
    assert b.alloc(105, KIB) == disk
    assert os.listdir(b.path / "images/105") == ["vm-105-disk-0.raw"]


@in_soak
def test_special_disks_have_their_exact_size_and_name(shared_cluster, nodes):
    a = nodes[0]
    efi = a.alloc(110, 528, config={"sheepfs-copies": 2})
    fleece = a.alloc(110, 1.5, "vm-110-fleece-0.raw")
    assert a.sizes(110) == {efi: 528 * KIB, fleece: 1536}
    a.call("free_image", fleece)
    assert a.call("volume_size_info", fleece) == []
    assert [disk["copies"] for disk in ask(shared_cluster, "vdi", "list", "pve/images/110")] == [2]
    assert "fleece" not in json.dumps(ask(shared_cluster, "trash", "list"))


@in_soak
def test_freeing_takes_the_snapshots_along_and_can_be_repeated(nodes):
    a, b = nodes
    disk = a.alloc(120, KIB)
    write(a.file(disk), b"old")
    a.call("volume_snapshot", disk, "daily")
    for node in nodes:
        node.call("free_image", disk)
    assert b.alloc(120, 2 * KIB) == disk
    assert os.listdir(b.path / "images/120") == ["vm-120-disk-0.raw"]
    assert start_of(b.file(disk)) == bytes(3)


@in_soak
def test_a_name_that_snapshots_reserve_is_passed_over(shared_cluster, nodes):
    """As one is that another node has just taken, and this mount does not show yet."""
    name = "pve/images/130/vm-130-disk-0"
    for words in (("create", name, "1M"), ("snapshot", name), ("delete", name)):
        ask(shared_cluster, "vdi", *words)
    wait_for(lambda: not nodes[0].sizes(130), WAIT_S, "the disk to go")
    assert nodes[0].alloc(130, KIB) == "130/vm-130-disk-1.raw"


def test_what_would_lose_data_is_refused(nodes):
    a, b = nodes
    disk, other = a.alloc(140, KIB), a.alloc(140, KIB)
    a.call("volume_snapshot", disk, "daily")
    b.file(other)
    with a.file(disk).open("r+b", buffering=0) as guest:
        guest.write(b"new")
        for call, reason in (
            (("free_image", disk), str(a.mount)),
            (("volume_snapshot_rollback", disk, "daily"), str(a.mount)),
            (("volume_snapshot", disk, "daily"), "already"),
            (("alloc_image", 140, "raw", "vm-140-disk-0.raw", KIB), "exists"),
            (("rename_volume", other, 140, "vm-140-disk-0.raw"), "exists"),
            (("volume_resize", other, KIB, 0), "shrink"),
        ):
            with pytest.raises(PluginError, match=reason):
                b.call(*call, timeouts={**PATIENT, "RELEASE_S": 0})
        assert b.call("volume_resize", disk, 2 * MIB, 1) == [1]
        guest.write(b"er")
        os.fsync(guest.fileno())
    assert (start_of(b.file(disk), 5), b.sizes(140)) == (b"newer", {disk: MIB, other: MIB})


@in_soak
def test_a_template_stays_while_a_qcow2_clone_may_need_it(nodes):
    a = nodes[0]
    folder = a.path / "images/150"
    folder.mkdir()
    for name in ("base-150-disk-0.raw", "vm-150-disk-1.qcow2"):
        (folder / name).touch()
    with pytest.raises(PluginError, match="convert it to raw"):
        a.call("free_image", "150/base-150-disk-0.raw")
    a.call("free_image", "150/vm-150-disk-1.qcow2")
    assert os.listdir(folder) == ["base-150-disk-0.raw"]


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (("alloc_image", 160, "qcow2", None, KIB), "only raw"),
        (("alloc_image", 160, "qcow2", "vm-160-disk-0.qcow2", KIB), "only raw"),
        (("alloc_image", 160, "vmdk", None, KIB), "only raw"),
        (("alloc_image", 160, "subvol", None, 0), "only raw"),
        (("alloc_image", 160, "raw", "vm-161-disk-0.raw", KIB), "illegal name"),
        (("alloc_image", 160, "raw", "vm-160-/../x.raw", KIB), "illegal name"),
        (("alloc_image", 160, "raw", None, -1), "invalid size"),
        (("free_image", "160/vm-160-disk-0@daily.raw"), "is a snapshot"),
        (("volume_snapshot", "160/vm-160-disk-0.raw", "--help"), "invalid snapshot name"),
        (("volume_snapshot_delete", "160/vm-160-disk-0.raw", ""), "invalid snapshot name"),
        (("volume_resize", "160/vm-160-disk-0.raw", MIB, 1, "daily"), "cannot be resized"),
        (("rename_snapshot", "160/vm-160-disk-0.raw", "current", "daily"), "not a snapshot"),
        (("create_base", "160/base-160-disk-0.raw"), "cannot become a template"),
        (("clone_image", "iso/debian.iso", 160), "only raw"),
        (("activate_volume", "160/vm-160-disk-0.raw"), "does not exist"),
        (("volume_rollback_is_possible", "160/vm-160-disk-0.raw", "daily"), "@daily' does not"),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else value,
)
def test_bad_input_gets_a_clear_error(nodes, call, reason):
    with pytest.raises(PluginError, match=reason):
        nodes[0].call(*call, timeouts={**PATIENT, "SHOWN_S": 0})
    assert not (nodes[0].path / "images/160").exists()


@in_soak
def test_a_disk_is_streamed_whole_or_not_at_all(nodes, tmp_path):
    a, b = nodes
    # A guest may write what looks like an archive.
    content = gzip.compress(b"guest").ljust(5 * MIB, b"\0") + b"end".ljust(512, b"\0")
    stream, copy = tmp_path / "stream", tmp_path / "copy"
    stream.write_bytes(struct.pack("<Q", len(content)) + content)
    disk = "170/vm-170-disk-0.raw"

    def receive(*, may_rename):
        how = ("raw+size", None, None, 0, may_rename)
        return a.call("volume_import", {"open": ["<", str(stream)]}, disk, *how)

    assert receive(may_rename=0) == [f"{STORE}:{disk}"]
    b.call("volume_export", {"open": [">", str(copy)]}, disk, "raw+size", None, None, 0)
    assert copy.read_bytes() == stream.read_bytes()

    with pytest.raises(PluginError, match="already exists"):
        receive(may_rename=0)
    os.truncate(stream, MIB)
    with pytest.raises(PluginError, match=f"instead of {len(content)}"):
        receive(may_rename=1)
    wait_for(lambda: a.sizes(170) == {disk: len(content)}, WAIT_S, "only the first disk to stay")


@in_soak
def test_a_guest_with_a_tpm_moves_as_under_proxmox(shared_cluster, nodes, tmp_path):
    a, b = nodes
    volumes = [a.alloc(180, size_kib) for size_kib in (256 * KIB, 4 * KIB)]
    names = [str(b.file(volume).relative_to(b.mount)) for volume in volumes]
    with closing(Vm((a.mount, b.mount), tmp_path, names=names)) as vm:
        vm.boot()
        vm.assert_works()
        b.call("volume_snapshot", volumes[0], "running")
        vm.move_back_and_forth(shared_cluster)
        vm.assert_nothing_lost()
    shared_cluster.assert_replicas_agree(vm.name)


def assert_inactive(node, reason):
    with pytest.raises(PluginError, match=f"unable to activate storage 'vdis' - .*{reason}"):
        node.call("activate_storage", timeouts=AS_SHIPPED)
    assert node.call("status", timeouts=AS_SHIPPED) == INACTIVE
    with pytest.raises(PluginError, match=reason):
        node.call("list_images", timeouts={"MOUNT_S": 1})


@in_soak
def test_a_stopped_or_dead_mount_makes_the_storage_inactive(shared_cluster, nodes):
    cluster, b = shared_cluster.cluster, nodes[1]
    process = cluster.mounts[b.mount]
    process.signal(signal.SIGSTOP)
    try:
        assert_inactive(b, r"does not answer .* within [12] s")
    finally:
        process.signal(signal.SIGCONT)
    assert b.call("status")[3] == 1

    # The keeper holds the mount for a next process, so every access blocks.
    process.kill()
    assert_inactive(b, r"does not answer .* within [12] s")

    cluster.kill_mount(b.mount)
    assert_inactive(b, "not in a sheepfs mount")
    with pytest.raises(PluginError, match="not in a sheepfs mount"):
        b.alloc(190, KIB, "vm-190-disk-0.raw")
    assert not os.listdir(b.mount)

    cluster.mount(b.mount)
    b.call("activate_storage")
    assert b.call("status")[3] == 1


@in_soak
def test_a_mount_that_waits_for_etcd_makes_the_storage_inactive(shared_cluster, nodes):
    """Unlike a stopped mount, this one has read the request."""
    etcd, unknown = shared_cluster.cluster.etcd, {"path": str(nodes[0].mount / "unknown")}
    etcd.signal(signal.SIGSTOP)
    try:
        with pytest.raises(PluginError, match=r"does not answer .* within 2 s"):
            nodes[0].call("activate_storage", config=unknown, timeouts=AS_SHIPPED)
    finally:
        etcd.signal(signal.SIGCONT)
    nodes[0].call("activate_storage", config=unknown)
    assert (nodes[0].mount / "unknown/images").is_dir()

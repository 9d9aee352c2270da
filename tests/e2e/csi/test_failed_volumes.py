"""A pod replaces another on its host, so kubelet only publishes again, whatever has happened."""

import fcntl
import os
import struct
import subprocess

import grpc
import pytest

from e2e.csi.host import BLOCK, EXT4, FOLDER, WAIT_S, XFS, start_of, unmount, write
from e2e.soak import gate_cases, slow
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.disks import vdis
from sheepfs_csi import filesystems, loop_devices

pytestmark = slow

SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2


def shut_down(host, volume):
    root = os.open(host.target(volume), os.O_RDONLY)
    fcntl.ioctl(root, SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    os.close(root)


def meet_an_error(host, volume):
    with open(f"/sys/fs/ext4/{host.devices(volume)[0].name}/trigger_fs_error", "w") as trigger:
        trigger.write("test")


def remount_read_only(host, volume):
    subprocess.run(["mount", "-o", "remount,ro", host.target(volume)], check=True)


def unmount_staged(host, volume):
    unmount(host.directory / f"staged {volume}" / "volume")


def end_pod(host, volume):
    host.call("NodeUnpublishVolume", volume_id=volume, target_path=str(host.target(volume)))


def start_pod(host, volume, capability):
    host.publish(volume, capability)
    return host.target(volume)


def debugfs(file, *commands, options=()):
    line, text = ["debugfs", *options, "-f-", file], "\n".join(commands)
    return subprocess.run(line, input=text, text=True, capture_output=True, check=True).stdout


def superblock_of(host, volume):
    """debugfs also checks the bitmaps, which may not fit their checksums before a replay."""
    line = ["dumpe2fs", "-h", host.devices(volume)[0].path]
    return subprocess.check_output(line, text=True)


@gate_cases("xfs-shut_down", "ext4-meet_an_error")
@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("xfs", shut_down),
        *(("ext4", each) for each in (shut_down, meet_an_error, remount_read_only, unmount_staged)),
    ],
)
def test_the_next_pod_gets_a_working_file_system(a, kind, fault):
    capability = XFS if kind == "xfs" else EXT4
    volume = a.create(f"{kind}-{fault.__name__}".replace("_", "-"), capability).volume_id
    write(a.use(volume, capability) / "file", b"synced")
    fault(a, volume)
    end_pod(a, volume)
    path = start_pod(a, volume, capability)
    write(path / "second", b"again")
    assert (path / "file").read_bytes() == b"synced"
    if kind == "ext4":
        assert " clean\n" in superblock_of(a, volume)
    a.release(volume)


@pytest.mark.parametrize("flags", ["noatime", "noatime,ro"])
def test_a_healthy_volume_stays_mounted_and_needs_no_etcd(a, monkeypatch, flags):
    capability = {**EXT4, "mount": {"mount_flags": [flags]}}
    volume = a.create(f"healthy-{len(flags)}").volume_id
    with a.using(volume, capability):
        end_pod(a, volume)
        monkeypatch.delattr(loop_devices, "attach")
        monkeypatch.delattr(vdis, "get")
        for _ in range(2):
            start_pod(a, volume, capability)


def test_a_pod_waits_for_those_that_have_the_failed_file_system(a):
    a.create("crowded")
    a.use("crowded", EXT4)
    shut_down(a, "crowded")
    second = {**a.publishing("crowded", EXT4), "target_path": str(a.directory / "second")}
    for _ in range(2):
        with pytest.raises(grpc.RpcError, match="end all pods"):
            a.call("NodePublishVolume", **second)
    a.call("NodePublishVolume", **a.publishing("crowded", EXT4))
    end_pod(a, "crowded")
    write(start_pod(a, "crowded", EXT4) / "file", b"again")
    a.release("crowded")


@pytest.mark.parametrize("kind", ["ext4", "block"])
def test_a_volume_comes_back_once_another_host_has_let_it_go(cluster, a, b, kind):
    capability, file = (EXT4, "file") if kind == "ext4" else (BLOCK, "")
    volume = a.create(f"taken-{kind}", capability).volume_id
    write(a.use(volume, capability) / file, b"on a")
    end_pod(a, volume)
    cluster.run(vdis.unlock, f"{FOLDER}/{volume}.raw", force=True)
    with b.using(volume, capability) as path:
        write(path / file, b"on b")
        for _ in range(2):
            with pytest.raises(grpc.RpcError, match="is in use by"):
                a.call("NodePublishVolume", **a.publishing(volume, capability))
    assert start_of(start_pod(a, volume, capability) / file, 4) == b"on b"
    write(a.target(volume) / file, b"back")
    a.release(volume)


def test_e2fsck_is_never_given_a_journal_to_replay(a, monkeypatch):
    a.create("replayed")
    write(a.use("replayed", EXT4) / "file", b"synced")
    (a.target("replayed") / "unsynced").touch()  # This leaves a bitmap ahead of its checksum.
    shut_down(a, "replayed")
    a.release("replayed")
    dirty, run = [], filesystems._status_of

    def watched(claim, *line):
        dirty.append((line[0], "needs_recovery" in superblock_of(a, "replayed")))
        return run(claim, *line)

    monkeypatch.setattr(filesystems, "_status_of", watched)
    with a.using("replayed", EXT4):
        assert dirty == [("mount", True), ("e2fsck", False), ("mount", False)]


def test_damage_that_needs_a_decision_is_left_to_the_operator(cluster, a):
    a.create("damaged")
    write(a.use("damaged", EXT4) / "file", b"synced")
    end_pod(a, "damaged")
    unmount_staged(a, "damaged")
    debugfs(a.devices("damaged")[0].path, "unlink file", "ssv state 3", options=["-w"])
    with pytest.raises(grpc.RpcError, match="needs repair"):
        start_pod(a, "damaged", EXT4)
    assert a.devices("damaged") == []
    a.release("damaged")
    assert os.listdir(a.staging("damaged")["staging_target_path"]) == []

    name = f"{FOLDER}/damaged.raw"
    wait_for(lambda: not cluster.run(vdis.get, name).held_by, WAIT_S, "the release")
    assert subprocess.run(["e2fsck", "-y", a.mount / name], check=False).returncode == 1
    with a.using("damaged", EXT4) as path:
        assert [each.read_bytes() for each in (path / "lost+found").iterdir()] == [b"synced"]


def test_a_file_system_that_a_pod_has_mounted_is_not_checked(a):
    a.create("busy")
    write(a.use("busy", EXT4) / "file", b"synced")
    unmount_staged(a, "busy")
    second = a.directory / "beside"
    a.call("NodePublishVolume", **a.publishing("busy", EXT4) | {"target_path": str(second)})
    assert (second / "file").read_bytes() == b"synced"
    a.call("NodeUnpublishVolume", volume_id="busy", target_path=str(second))
    a.release("busy")

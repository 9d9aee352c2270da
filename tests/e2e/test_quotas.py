"""Quotas with real mounts, etcd, certificates and QEMU."""

import errno
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

import sheepfs
from e2e.mounted_cluster import SETTLE_S, run
from e2e.soak import in_soak, slow
from harness.prerequisites import needs
from sheepctl.quickstart.processes import wait_for

pytestmark = [slow, needs("qemu-img", "qemu-io")]
MIB = 1 << 20


@pytest.fixture(scope="module")
def shared_cluster(new_cluster):
    return new_cluster(secure=True)


@pytest.fixture
def admin(mounted):
    cluster = mounted.cluster
    with sheepfs.connect(cluster.etcd_address, cluster.cluster, identity=cluster.identity) as found:
        yield found


def limited(mounted, admin, folder, size):
    (mounted.path / folder).mkdir()
    admin.set_quota(folder, size=size)
    return mounted.path / folder


def used(admin, folder):
    return next(quota.size for quota in admin.quotas() if quota.folder == folder)


def test_programs_get_edquot_but_a_guest_does_not(mounted, admin):
    folder = limited(mounted, admin, "team", "8M")
    large, file = mounted.create("large", "9M"), folder / "file"
    for command in (
        ["dd", "if=/dev/urandom", f"of={file}", "bs=64k", "count=200"],
        ["truncate", "-s", "9M", file],
        ["fallocate", "-l", "9M", file],
        ["fallocate", "-z", "-l", "9M", file],
        ["qemu-img", "create", file, "9M"],
        ["cp", large, file],
        ["mv", large, file],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert "Disk quota exceeded" in done.stderr, command
        assert used(admin, "team") <= 8 * MIB
    image = folder / "guest.qcow2"
    run("qemu-img", "create", "-f", "qcow2", image, "1G")
    run("qemu-io", "-c", "write 0 9M", "-c", "write -P 7 99M 4k", "-c", "read -P 7 99M 4k", image)
    assert used(admin, "team") > 9 * MIB


@in_soak
def test_only_an_admin_sets_a_quota_and_exports_have_it(mounted, admin):
    limited(mounted, admin, "kept", 12345)
    cluster = mounted.cluster
    as_mount = ("--json", "--identity", str(cluster.mount_identity))
    for words, code in (
        ("quota remove kept", "denied"),
        ("vdi create kept/a 1M", "quota_exceeded"),
    ):
        done = cluster.sheepctl(*words.split(), *as_mount, check=False)
        assert json.loads(done.stdout)["error"]["code"] == code
    keys = json.loads(cluster.sheepctl("metadata", "export", "-").stdout)["keys"]
    assert "quotas" in keys
    assert json.loads(keys["entries/kept"])["max_size"] == 12345


@in_soak
def test_a_folder_larger_than_one_request_to_etcd_moves_in(mounted, admin):
    for number in range(130):
        last = admin.create_vdi(f"many/{number}", MIB)
    last.snapshot("one")
    target = limited(mounted, admin, "target", "130M") / "many"
    admin.set_quota("target", snapshots=0)
    wait_for((mounted.path / "many").exists, SETTLE_S, "the folder to appear")
    with pytest.raises(OSError, match="quota"):
        (mounted.path / "many").rename(target)
    admin.set_quota("target", snapshots=1)
    (mounted.path / "many").rename(target)
    assert used(admin, "target") == 130 * MIB


def fill(folder):
    """Create disks of 1 MiB until that fails; return the errno."""
    try:
        folder.mkdir()
        for number in count():
            (folder / str(number)).touch()
            os.truncate(folder / str(number), MIB)
    except OSError as error:
        return error.errno


@in_soak
def test_two_hosts_never_exceed_a_quota_also_if_one_is_killed(mounted, admin, tmp_path):
    other = tmp_path / "other"
    for name in ("both", "killed"):
        limited(mounted, admin, name, "20M")
    mounted.cluster.mount(other)

    def start(name):
        mounts = (mounted.path, mounted.path, other, other)
        return pool.map(fill, [mount / name / str(n) for n, mount in enumerate(mounts)])

    def size(name):
        return sum(disk.size for disk in admin.vdis(name))

    with ThreadPoolExecutor(4) as pool:
        assert set(start("both")) == {errno.EDQUOT}
        assert size("both") == 20 * MIB
        results = start("killed")
        wait_for(lambda: size("killed") >= 5 * MIB, SETTLE_S, "the first disks")
        mounted.cluster.kill_mount(other)
        assert list(results)[:2] == [errno.EDQUOT] * 2
    assert 18 * MIB <= size("killed") <= used(admin, "killed") <= 20 * MIB
    # What the dead mount had reserved is free once its files are deleted.
    for disk in admin.vdis("killed"):
        if not disk.size:
            mounted.cluster.sheepctl("vdi", "unlock", "--force", disk.name, check=False)
            admin.delete_vdi(disk.id)
    assert fill(mounted.path / "killed/rest") == errno.EDQUOT
    assert size("killed") == 20 * MIB

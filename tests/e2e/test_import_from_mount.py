"""Import of a file in a mount respects the VMs of every host."""

import subprocess

import pytest

import sheepfs
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak


def test_a_disk_that_a_vm_writes_is_refused_on_every_host(mounted, tmp_path):
    mounted.cluster.mount(other := tmp_path / "other")
    disk = mounted.create("running", "4M")
    wait_for((other / disk.name).exists, 30, "the disk on the other host")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with sheepfs.connect(mounted.cluster.etcd_address, "default") as api:
        with subprocess.Popen(["qemu-io", "-f", "raw", disk], **pipes) as vm:
            assert vm.stdout.read(8) == b"qemu-io>"
            for path in (disk, other / disk.name):
                with pytest.raises(sheepfs.SheepError, match="in use by a VM"):
                    api.import_image(path, "copy.raw")
            assert api.import_image(disk, "forced.raw", force=True).size == 4 << 20
            mounted.cluster.sheepctl("vdi", "import", str(other / disk.name), "typed", "--force")
        assert api.import_image(other / disk.name, "copy.raw").size == 4 << 20

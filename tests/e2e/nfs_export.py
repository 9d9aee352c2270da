"""Linux's NFS server exports a mount to Linux's NFS client, on loopback.

It changes the exports of its machine, so it runs only in the guest of `test_nfs_export.py`.
"""

import mmap
import os
import random
import subprocess
from pathlib import Path

from e2e.lone_node import LoneNode
from sheepctl.quickstart.processes import wait_for

MOUNT, CLIENT = Path("/vdis"), Path("/client")
SIZE, PIECE = 8 << 20, 128 << 10


def shell(line):
    subprocess.run(line, shell=True, check=True, timeout=300)


def start_server():
    assert Path("/run_tests.py").exists(), "not in the guest"
    shell(f"mkdir -p /etc /run /var/lib/nfs/v4recovery {CLIENT} && touch /var/lib/nfs/etab")
    Path("/etc/services").write_text("nfs 2049/tcp\n")
    Path("/etc/mtab").symlink_to("/proc/mounts")
    shell("mount -t nfsd none /proc/fs/nfsd")
    shell("LD_LIBRARY_PATH=/bin rpc.mountd --no-nfs-version 3")
    shell("rpc.nfsd --no-nfs-version 3 --host 127.0.0.1 --grace-time 10 --lease-time 10 4")


def export(path):
    shell(f"exportfs -i -o rw,sync,fsid=0,no_subtree_check,no_root_squash 127.0.0.1:{path}")


def mount_client():
    options = "vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1"
    shell(f"/bin/mount -i -t nfs4 -o {options} 127.0.0.1:/ {CLIENT}")


class Model:
    """What the disk must contain. Direct I/O keeps the client's cache out of the way."""

    def __init__(self):
        self.data, self.offsets, self.random = bytearray(SIZE), [], random.Random(0)

    def write_and_verify(self, fd, step):
        with mmap.mmap(-1, PIECE) as buffer:
            at = self.random.randrange(0, SIZE - PIECE, 4096)
            buffer[:] = self.data[at : at + PIECE] = self.random.randbytes(PIECE)
            assert os.pwrite(fd, buffer, at) == PIECE
            os.fsync(fd)
            self.offsets.append(at)
            for at in self.offsets:
                assert os.preadv(fd, [buffer], at) == PIECE
                assert buffer[:] == self.data[at : at + PIECE], step
        print("VERIFIED", step)


def use_a_disk(cluster):
    model = Model()
    fd = os.open(CLIENT / "vm.raw", os.O_RDWR | os.O_DIRECT)
    model.write_and_verify(fd, "at first")
    cluster.replace_mount(MOUNT)
    model.write_and_verify(fd, "after a restart of the mount")
    cluster.revive_mount(MOUNT)
    model.write_and_verify(fd, "after a crash of the mount")

    # The client keeps only the file handle. The rename stops it from looking the name up again.
    handle = os.open(CLIENT / "vm.raw", os.O_PATH)
    os.close(fd)
    (MOUNT / "vm.raw").rename(MOUNT / "renamed.raw")
    shell("exportfs -f && echo 3 >/proc/sys/vm/drop_caches")
    fd = os.open(f"/proc/self/fd/{handle}", os.O_RDWR | os.O_DIRECT)
    model.write_and_verify(fd, "after a rename, with the server's caches dropped")
    os.close(fd)
    os.close(handle)
    assert (MOUNT / "renamed.raw").read_bytes() == model.data


def create_and_delete_a_disk():
    (CLIENT / "folder").mkdir()
    with (CLIENT / "folder/new.raw").open("xb", buffering=0) as file:
        file.truncate(1 << 20)
        file.write(b"through the client's cache")
        os.fsync(file)
    assert (MOUNT / "folder/new.raw").read_bytes().rstrip(b"\0") == b"through the client's cache"
    assert [path.name for path in (CLIENT / "folder").iterdir()] == ["new.raw"]
    (CLIENT / "folder/new.raw").unlink()
    wait_for(lambda: not (MOUNT / "folder/new.raw").exists(), 60, "the disk to be deleted")


def serves_disks():
    start_server()
    cluster = LoneNode(Path("/tmp/cluster"), 1)
    try:
        cluster.start()
        cluster.sheepctl("cluster", "copies", "1")
        cluster.mount(MOUNT)
        with (MOUNT / "vm.raw").open("xb") as file:
            file.truncate(SIZE)
        export(MOUNT)
        mount_client()
        use_a_disk(cluster)
        create_and_delete_a_disk()
    finally:
        for process in cluster.processes()[1:]:
            print(process.last_words(20))

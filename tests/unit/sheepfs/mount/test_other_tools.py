"""The mount among a host's other tools: df, an NFS server's file handles, libvirt's listings."""

import os

import pyfuse3
import pytest
import trio

from e2e.soak import slow
from fakes.memory_backend import MemoryCluster, memory_namespace
from fakes.memory_mount import control
from sheepfs.core.errors import UnreachableError
from sheepfs.mount.handles import Handles
from sheepfs.mount.namespace import Directory
from sheepfs.runtime.journal import Journal

HANDLES = """
import ctypes
libc = ctypes.CDLL(None, use_errno=True)
os.makedirs("a/b")
handles = []
for name in (b"a/b", b"a/b/kept.raw", b"gone.raw"):
    if name.endswith(b".raw"):
        os.mknod(name)
    handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0), 136)
    assert libc.name_to_handle_at(-100, name, handle, ctypes.byref(ctypes.c_int()), 0) == 0
    handles.append(handle)
os.rename("a", "c")
os.unlink("gone.raw")
# A remount makes the kernel forget the names of this mount.
assert os.system('mount -i -o remount "$(pwd)"') == 0
root = os.open(".", os.O_RDONLY)
folder, kept, gone = (libc.open_by_handle_at(root, each, os.O_RDONLY) for each in handles)
assert (gone, ctypes.get_errno()) == (-1, errno.ESTALE)
assert os.readlink(f"/proc/self/fd/{folder}").endswith("/c/b")
assert os.fstat(kept).st_ino == os.stat("c/b/kept.raw").st_ino
"""


@slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open a file by its handle")
def test_a_file_handle_is_valid_for_as_long_as_its_file_exists(unmounted):
    unmounted.start()
    unmounted.python(HANDLES)


@slow
def test_hidden_snapshots_still_open_by_name(unmounted, tmp_path):
    socket = tmp_path / "c"
    unmounted.start("-o", "hide_snapshots", MEMORY_VDIS="vm.raw", MEMORY_CONTROL=str(socket))
    control(socket, "snapshot vm.raw daily")
    unmounted.ok("chmod", "400", "vm.raw")
    assert unmounted.ok("ls").split() == ["vm.raw"]
    unmounted.ok("cmp", "vm.raw", "vm@daily.raw")


@pytest.mark.parametrize("fails_after_s", [0, 3600])
async def test_the_mount_point_has_attributes_without_etcd(nursery, autojump_clock, fails_after_s):
    async def without_etcd(_):
        await trio.sleep(fails_after_s)
        raise UnreachableError("no etcd")

    async with memory_namespace(MemoryCluster(), asynchronous=False) as namespace:
        await namespace.set_attributes(pyfuse3.ROOT_INODE, 0o750, None, None, None)
        directory = Directory(namespace, Handles(namespace, nursery, Journal()))
        await directory.remember_root()
        namespace.get = without_etcd
        with trio.fail_after(2):
            assert (await directory.getattr(pyfuse3.ROOT_INODE, None)).st_mode == 0o40750

"""An NFS export of a mount, in a guest with Debian's kernel and Debian's NFS server."""

import pytest

from e2e import guest
from e2e.debian_kernel import run_in_guest
from e2e.soak import in_soak

CACHE = guest.REPOSITORY / ".cache"
PROGRAMS = "exportfs", "rpc.mountd", "rpc.nfsd"
SCRIPT = """
import os
from e2e import nfs_export

nfs_export.serves_disks()
print("PASSED serves_disks on Linux", os.uname().release)
"""


@in_soak
def test_an_nfs_client_keeps_its_disk_through_restarts_and_a_rename(tmp_path):
    files = [CACHE / "nfs-kernel-server/usr/sbin" / name for name in PROGRAMS]
    if not all(file.exists() for file in files):
        pytest.skip("the NFS server is not in .cache: run this test with tools/test")
    files += (CACHE / "libwrap0").rglob("libwrap.so.0")
    run_in_guest(tmp_path, SCRIPT, ("serves_disks",), files=files, modules=("nfsd", "nfsv4"))

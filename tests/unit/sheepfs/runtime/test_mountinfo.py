"""The table of mounts, with the names that the kernel lets through."""

import os
from pathlib import Path

from sheepfs.runtime import mountinfo
from sheepfs.runtime.mountinfo import Mount

TABLE = b"""\
1 0 8:1 / / rw shared:1 master:2 - ext4 /dev/sda1 rw
2 1 0:9 /a\\040b /c\\040-\\011\\012\\134040\r\x0c\xff ro,nodev - tmpfs  rw
3 1 0:10 / /mnt rw - fuse.glusterfs sheepfs rw
4 3 0:11 / /mnt rw - tmpfs - rw
"""


def test_odd_names_and_covered_mounts(tmp_path):
    (table := tmp_path / "mountinfo").write_bytes(TABLE)
    root, odd, _covered, top = mountinfo.read(table)
    assert root == Mount(Path("/"), os.makedev(8, 1), "/", "ext4", False, "/dev/sda1")
    path = Path(os.fsdecode(b"/c -\t\n\\040\r\x0c\xff"))
    assert odd == Mount(path, os.makedev(0, 9), "/a b", "tmpfs", True, "")
    assert mountinfo.holding(Path("/mnt/vm1.raw"), table) == top
    assert mountinfo.holding(Path("/mnt2"), table) == root


def test_this_hosts_table():
    assert mountinfo.at(Path("/proc")).filesystem == "proc"
    assert mountinfo.at(Path("/proc/self")) is None

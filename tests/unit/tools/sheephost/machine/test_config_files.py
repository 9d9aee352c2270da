"""Files that belong to the administrator stay as they were, but for our lines."""

import errno
import os
import struct
from pathlib import Path

import pytest

from sheepfs.core.errors import TerminalError
from sheepfs.runtime.host_settings import read_file
from sheephost.devices import crypttab
from sheephost.machine import config_files
from sheephost.machine.config_files import with_settings, without_settings
from sheephost.system import host_etcd, host_plan

THEIRS = {
    "latin1": b"# Ger\xe4te\n",
    "windows": b"\xef\xbb\xbf# a\r\nTZ=UTC\r\n",
    "empty lines": b"\n\n  # a\n\n\n",
    "separators": "# a\x0cours /place\u2028ours /place\x85A=0\n".encode(),
    "continued": b"MOUNT_OPTIONS=-v \\\n  A=0\n",
}


def acl(reader):
    """Return an ACL that lets one more user read, as the kernel stores it."""
    entries = [(1, 6, -1), (2, 4, reader), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def attributes(path):
    found = path.stat()
    extended = {name: os.getxattr(path, name) for name in os.listxattr(path)}
    return found.st_mode, found.st_uid, found.st_gid, extended


@pytest.fixture
def file(tmp_path, machine):
    """A private file, which is each of the machine's files of the administrator."""
    path = tmp_path / "file"
    path.write_text("secret\n")
    path.chmod(0o600)
    machine.crypttab = machine.etcd_settings = machine.fstab = machine.settings_file = path
    return path


@pytest.mark.parametrize("theirs", THEIRS.values(), ids=THEIRS)
def test_other_lines_stay_byte_for_byte(machine, file, theirs):
    file.write_bytes(theirs)
    crypttab.add(machine, "ours", "1234", Path("/key"))
    assert crypttab.line_of(machine, "1234") == ("ours", Path("/key"))
    crypttab.remove(machine, "ours")
    assert file.read_bytes() == theirs
    file.write_bytes(theirs + b"UUID=1 /place ext4\n" + theirs)
    host_plan.unlist(machine, Path("/place"))
    assert file.read_bytes() == theirs * 2
    file.write_bytes(theirs)
    host_plan.change_settings(machine, {"A": "1"})
    assert file.read_bytes() == theirs + b"A=1\n"
    assert read_file(file).checked()["A"] == "1"
    assert file.stat().st_mode & 0o777 == 0o600


def test_etcds_file_is_as_before_once_the_member_has_ended(machine, file, tmp_path):
    machine.answers["etcdctl"] = '{"members": []}'
    file.write_bytes(theirs := b"# Ger\xe4te\r\n# ETCD_NAME=x\nGOMAXPROCS=2\n")
    host_etcd.HostEtcd(machine, "10.0.0.1", tmp_path).begin()
    assert file.read_bytes().startswith(theirs)
    assert host_etcd.member_here(machine, tmp_path).address == "10.0.0.1"
    host_etcd.end(machine)
    assert file.read_bytes() == theirs


def test_settings_are_changed_and_all_else_stays() -> None:
    text = "# ours\nSHEEPFS_ETCD=a:1\nMOUNT_OPTIONS=-v\nSHEEPFS_ETCD=b:1"
    assert with_settings(text, {"SHEEPFS_ETCD": "c:1", "SHEEPFS_CLUSTER": "x"}) == (
        "# ours\nSHEEPFS_ETCD=c:1\nMOUNT_OPTIONS=-v\nSHEEPFS_CLUSTER=x\n"
    )
    assert with_settings("", {"A": "1"}) == "A=1\n"


def test_who_leaves_takes_only_his_own_settings_along() -> None:
    text = "# ours\nSHEEPFS_ETCD=a:1\nMOUNT_OPTIONS=-v\n#SHEEPFS_ETCD=c:1"
    left = "# ours\nMOUNT_OPTIONS=-v\n#SHEEPFS_ETCD=c:1"
    assert without_settings(text, ("SHEEPFS_ETCD", "SHEEPFS_CLUSTER")) == left


def test_a_setting_never_becomes_part_of_another_line():
    assert with_settings("# a", {"A": "1"}) == "# a\nA=1\n"
    assert with_settings("B=2\\", {"A": "1"}) == "B=2\\\n\nA=1\n"
    assert with_settings("A=0 \\\n 0\r\nB=2\r\n", {"A": "1"}) == "A=1\r\nB=2\r\n"
    assert without_settings("\ufeffA=0\nB=2\n", ["A"]) == "\ufeff\nB=2\n"


@pytest.mark.parametrize("text", ["a\n", "longer than before\n"])
@pytest.mark.parametrize("make_link", [os.link, os.symlink])
def test_links_stay(file, make_link, text):
    make_link(file, link := file.with_name("link"))
    config_files.save(link, text)
    assert file.read_text() == text
    assert link.samefile(file)
    assert sorted(file.parent.iterdir()) == [file, link]


@pytest.mark.parametrize("has_acl", [False, True])
def test_owner_and_acl_stay_whatever_the_directory_hands_down(file, has_acl):
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 12, 34)
    try:
        os.setxattr(file.parent, "system.posix_acl_default", acl(56))
        if has_acl:
            os.setxattr(file, "system.posix_acl_access", acl(78))
    except OSError:
        pytest.skip("this file system has no ACLs")
    before = attributes(file)
    config_files.save(file, "new\n")
    assert attributes(file) == before


def test_a_crash_leaves_the_old_file_and_no_readable_copy(file, monkeypatch):
    def crash(*_):
        raise KeyboardInterrupt

    file.with_name(".file.new").write_text("left by a former crash, and readable")
    with monkeypatch.context() as patch:
        patch.setattr(os, "chown", crash)
        with pytest.raises(KeyboardInterrupt):
            config_files.save(file, "secret\nours\n")
    assert file.read_text() == "secret\n"
    assert {path.stat().st_mode & 0o777 for path in file.parent.iterdir()} == {0o600}
    config_files.save(file, "secret\nours\n")
    assert list(file.parent.iterdir()) == [file]


def test_a_file_that_is_a_mount_point_is_changed_in_place(file, monkeypatch):
    def busy(*_):
        raise OSError(errno.EBUSY, "busy")

    monkeypatch.setattr(Path, "replace", busy)
    config_files.save(file, "new\n")
    assert file.read_text() == "new\n"


def test_only_a_regular_file_is_replaced(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(TerminalError, match="not a regular file"):
        config_files.save(tmp_path / "pipe", "")

"""Files on a real file system, whose disk loses what no cache flush has covered."""

import ctypes
import gc
import os

import pytest

from e2e.power import LosableDisk, missing
from sheepfs.identity import files
from sheephost.machine import files as host_files


@pytest.fixture(params=["ext4", "xfs"])
def losable(request, tmp_path):
    if reason := missing(request.param):
        pytest.skip(reason)
    disk = LosableDisk(tmp_path / "image", tmp_path / "disk", request.param)
    yield disk
    disk.unmount()


def power_cycle(disk):
    disk.cut()
    gc.collect()  # A FileDisk keeps its directory open.
    disk.unmount()
    disk.mount()


def test_the_device_loses_what_was_written_back_but_not_flushed(losable):
    with open(losable.path / "file", "wb", buffering=0) as file:
        file.write(b"a" * 4096)
        os.fsync(file.fileno())
        os.pwrite(file.fileno(), b"b" * 4096, 0)
        whole, write_and_wait = (ctypes.c_int64(0),) * 2, 6
        assert not ctypes.CDLL(None).sync_file_range(file.fileno(), *whole, write_and_wait)
    power_cycle(losable)
    assert (losable.path / "file").read_bytes() == b"a" * 4096


def test_identity_files_and_settings_are_durable_once_written(losable):
    path = losable.path / "etc/sheepfs/file"
    for content, write in (
        ("new", lambda: files.write(path, b"new", 0o600)),
        ("renewed", lambda: files.replace(path, b"renewed")),
        ("A=1", lambda: host_files.write(path, "A=1")),
    ):
        write()
        power_cycle(losable)
        assert path.read_text() == content

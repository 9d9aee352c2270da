"""Open files on two hosts, through the real kernel: its caches, truncation and attributes."""

from __future__ import annotations

import errno
import fcntl
import json
import os
from contextlib import ExitStack, contextmanager, suppress

import pytest

from e2e.soak import slow
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

pytestmark = slow


HANDOVER = "user.sheepfs.handover"
BLOCK = 4096


@pytest.fixture(scope="module")
def other(shared_cluster, tmp_path_factory):
    path = tmp_path_factory.mktemp("other") / "mnt"
    shared_cluster.cluster.mount(path)
    return path


@pytest.fixture
def opened():
    def close(file):
        with suppress(OSError):
            file.close()

    def opened(path, mode="r+b"):
        wait_for(path.exists, DEADLINE_S, "the other host to list the disk")
        file = path.open(mode, buffering=0)
        stack.callback(close, file)
        return file.fileno()

    with ExitStack() as stack:
        yield opened


@contextmanager
def fails(code):
    with pytest.raises(OSError, match=os.strerror(code)):
        yield


def commit(fd, letter, offset=0):
    os.pwrite(fd, letter * BLOCK, offset)
    os.fsync(fd)


def test_open_files_see_at_once_what_another_host_has_flushed(mounted, other, opened):
    path = mounted.create("seen", "1M")
    target, reader = opened(other / path.name), opened(other / path.name, "rb")
    for offset in range(8 << 20, 48 << 20, 8 << 20):
        assert os.pread(reader, 1, offset) == b""
        with path.open("r+b") as source:
            commit(source.fileno(), b"a", offset)
            assert os.fstat(target).st_size == offset + BLOCK
            assert os.pread(reader, 1, offset) == b"a"


def test_a_fenced_file_neither_reads_nor_truncates_and_a_new_one_works(mounted, other, opened):
    path = mounted.create("fenced", "8M")
    old = opened(path)
    commit(old, b"a")
    refused = mounted.cluster.sheepctl("vdi", "unlock", "fenced", check=False)
    assert refused.returncode == 2
    assert "add --force" in refused.stderr
    taken = mounted.cluster.sheepctl("vdi", "unlock", "fenced", "--force", "--json").stdout
    assert json.loads(taken)["taken_from"].endswith(str(mounted.path))
    with (other / path.name).open("r+b") as taker:
        fcntl.lockf(taker, fcntl.LOCK_EX)  # Unlike a close, an unlock waits for the detach.
        commit(taker.fileno(), b"b", 4 << 20)
    new = opened(path)
    commit(new, b"c")
    with fails(errno.EIO):
        os.pread(old, 1, 4 << 20)
    with fails(errno.EIO):
        os.ftruncate(old, 0)
    assert os.pread(new, 1, 4 << 20) == b"b"


def test_a_folder_switches_hand_over_on_and_a_disk_overrides_it(mounted, other, opened):
    (mounted.path / "images/100").mkdir(parents=True)
    path, there = mounted.path / "images/100/vm.raw", other / "images/100/vm.raw"
    path.touch()
    with fails(errno.EINVAL):
        os.setxattr(path, HANDOVER, b"maybe")
    os.setxattr(mounted.path, HANDOVER, b"on")
    os.setxattr(path, HANDOVER, b"off")
    source, target = opened(path), opened(there)
    commit(source, b"a")
    with fails(errno.EBUSY):
        commit(target, b"b")
    os.removexattr(path, HANDOVER)
    with fails(errno.EBUSY):
        there.write_bytes(b"a careless cp")
    commit(target, b"b")
    with fails(errno.EIO):
        commit(source, b"c")
    assert os.pread(opened(path), 1, 0) == b"b"
    os.removexattr(mounted.path, HANDOVER)


def test_a_backing_file_is_not_written_elsewhere_and_info_says_why(mounted, other, opened):
    path = mounted.create("base", "1M")
    clone, writer = opened(path, "rb"), opened(other / path.name)
    fcntl.lockf(clone, fcntl.LOCK_SH, 1, 201)
    with fails(errno.EBUSY):
        commit(writer, b"b")
    info = json.loads(mounted.cluster.sheepctl("vdi", "info", "base", "--json").stdout)
    denies = {one["owner"].split(":")[2]: one["denies_writers"] for one in info["open_on"]}
    assert denies == {str(mounted.path): True, str(other): False}
    fcntl.lockf(clone, fcntl.LOCK_UN, 1, 201)
    commit(writer, b"b")

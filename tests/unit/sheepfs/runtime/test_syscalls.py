"""The substitutes for system calls that portable builds of Python lack."""

import fcntl
import os
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

from sheepfs.mount import keeper
from sheepfs.runtime import syscalls


@pytest.fixture(params=["as built", "portable"])
def calls(request, monkeypatch):
    if request.param == "portable":
        for name in ("memfd_create", "copy_file_range", "pidfd_open"):
            monkeypatch.delattr(os, name, raising=False)
    return SimpleNamespace(**runpy.run_path(syscalls.__file__))


def test_files_in_memory_are_copied_read_and_sealed(calls):
    one, two = calls.memfd_create("one"), calls.memfd_create("two", calls.MFD_ALLOW_SEALING)
    with open(one), open(two):
        assert not os.get_inheritable(one)
        os.pwrite(one, b"sheep", 5 << 30)
        assert calls.copy_file_range(one, two, 1 << 62, 5 << 30, 6 << 30) == 5
        buffers = bytearray(2), bytearray(4)
        assert calls.preadv(two, buffers, 6 << 30, 0) == 5
        assert buffers == (b"sh", b"eep\0")
        fcntl.fcntl(two, calls.F_ADD_SEALS, calls.F_SEAL_SHRINK)
        assert fcntl.fcntl(two, calls.F_GET_SEALS) & calls.F_SEAL_SHRINK
        with pytest.raises(PermissionError):
            os.ftruncate(two, 0)
    with pytest.raises(OSError, match="Bad file"):
        calls.preadv(-1, buffers, 0, calls.RWF_NOWAIT)


def test_the_keeper_watches_processes(calls):
    os.close(keeper._pidfd_open(os.getpid()))
    with pytest.raises(ProcessLookupError):
        keeper._pidfd_open(2**22 + 1)


def test_nothing_else_asks_python_for_them():
    root = Path(syscalls.__file__).parents[2]
    direct = re.compile(r"\bos\.(memfd_create|copy_file_range|MFD_|RWF_)|\bfcntl\.F_\w*SEAL")
    files = [path for top in ("sheepfs", "storaged") for path in (root / top).rglob("*.py")]
    assert not [path for path in files if direct.search(path.read_text())]

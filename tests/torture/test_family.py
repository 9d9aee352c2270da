"""The family's checks pass on a local file system, and find each wrong byte planted there."""

import errno
import os
import shutil
from io import StringIO
from random import Random

import pytest

from torture import random_file
from torture.byte_model import ByteModel
from torture.direct_file import PUNCH_HOLE, fallocate
from torture.disk_model import Violation
from torture.family import Family
from torture.recorder import Recorder


class LocalCommands:
    """`sheepctl` for plain files. The command `wrong` flips one bit of its result."""

    def __init__(self, folder, wrong=None):
        self.folder, self.wrong = folder, wrong

    def __call__(self, _method, *arguments):
        match arguments:
            case "vdi", "snapshot", name, "--tag", tag:
                names = name, f"{name}@{tag}"
            case "vdi", "clone", *names:
                pass
            case "vdi", "rollback", name, tag:
                names = f"{name}@{tag}", name
            case _, "delete", name:
                names = name, "trash"
            case "trash", "restore", name:
                names = "trash", name
            case _:
                return "[]"
        target = shutil.copyfile(*(self.folder / f"{name}.raw" for name in names))
        if arguments[1] == self.wrong:
            content = bytearray(target.read_bytes())
            content[len(content) // 2] ^= 1
            target.write_bytes(content)
        return "{}"


@pytest.fixture
def new_family(tmp_path, monkeypatch):
    # Not every local file system has these two.
    monkeypatch.setattr(os, "O_DIRECT", 0)
    monkeypatch.setattr(random_file, "ZERO_RANGE", PUNCH_HOLE)
    monkeypatch.setattr("torture.family.MAX_SIZE", 1 << 20)
    made = []

    def new(wrong=None):
        commands = LocalCommands(tmp_path, wrong)
        made.append(Family([tmp_path], commands, Recorder(StringIO()), Random(1), light=False))
        return made[-1]

    yield new
    for family in made:
        for disk in family._disks:
            disk.abandon()


def exercise(family):
    family.change()
    family.verify()
    family.shut_down()


def test_a_local_file_system_passes(new_family):
    exercise(new_family())


@pytest.mark.parametrize("command", ["snapshot", "clone", "rollback", "restore"])
def test_one_wrong_bit_from_a_command_is_found(new_family, command):
    with pytest.raises(Violation, match=r"byte \d+ is"):
        exercise(new_family(command))


@pytest.mark.parametrize(
    ("call", "wrong"),
    [
        ("pwrite", lambda real, fd, data, at: real(fd, data[1:], at + 1) + 1),
        ("preadv", lambda real, fd, buffers, at: real(fd, buffers, at & ~1)),
        ("ftruncate", lambda real, fd, size: real(fd, size & ~511)),
        ("lseek", lambda real, fd, at, how: min(real(fd, at, how) + 1, os.fstat(fd).st_size)),
        ("copy_file_range", lambda real, _, fd, size, at, to: os.pwrite(fd, b"?" * size, to)),
    ],
)
def test_a_wrong_request_is_found(new_family, monkeypatch, call, wrong):
    module = random_file if call == "copy_file_range" else os
    real = getattr(module, call)
    monkeypatch.setattr(module, call, lambda *arguments: wrong(real, *arguments))
    with pytest.raises(Violation):
        exercise(new_family())


def test_a_discard_of_one_byte_too_many_is_found(new_family, monkeypatch):
    monkeypatch.setattr(random_file, "fallocate", lambda *call: fallocate(*call[:3], call[3] + 1))
    with pytest.raises(Violation, match="is 0 instead"):
        exercise(new_family())


@pytest.mark.parametrize(("may_fail", "verdict"), [(False, "I/O error"), (True, "flushed data")])
def test_a_failed_flush_excuses_no_wrong_data(new_family, monkeypatch, may_fail, verdict):
    def fail(fd):
        os.pwrite(fd, b"never written", 0)
        raise OSError(errno.EIO, "writes were lost")

    family = new_family()
    family.verify()
    family.may_fail = may_fail
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(Violation, match=verdict):
        family.verify()


def test_a_crash_keeps_each_byte_as_flushed_or_as_changed_since():
    model = ByteModel(b"aaa")
    model.write(0, b"b")
    model.flushed()
    model.write(1, b"cc")
    model.resize(2)
    model.write(4, b"d")
    for found in b"baa", b"bac", b"bc", b"bc\0\0d", b"ba\0\0\0":
        model.check_crashed(found, "right")
    for found in b"aaa", b"caa", b"b\0a", b"b", b"baa\0", b"bc\0dd":
        with pytest.raises(Violation):
            model.check_crashed(found, "wrong")

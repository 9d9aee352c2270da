"""Which misbehavior of a disk ends a run, and which only crashes a VM."""

import errno
from io import StringIO
from unittest.mock import patch

import pytest

from torture.checked_io import CheckedIo
from torture.direct_file import DirectFile
from torture.disk_model import ZEROS, DiskModel, Violation
from torture.recorder import Recorder

SECTORS = range(1)


class ForgetfulFile:
    """Acknowledges writes and loses them."""

    flush_fails = False

    def write(self, sectors, number):
        pass

    def read(self, sectors):
        return dict.fromkeys(sectors, ZEROS)

    def flush(self):
        if self.flush_fails:
            raise OSError(errno.EIO, "writes were lost")


@pytest.fixture
def io():
    io = CheckedIo(ForgetfulFile(), DiskModel({0: ZEROS}), Recorder(StringIO()))
    io.request("write", SECTORS)
    return io


def test_an_error_under_a_tolerated_fault_is_a_violation(io):
    io.file.flush_fails = True
    with pytest.raises(Violation, match="I/O error"), io.judging_errors():
        io.flush()


@pytest.mark.parametrize("may_fail", [False, True])
def test_a_silent_loss_is_always_a_violation(io, may_fail):
    io.may_fail = may_fail
    with pytest.raises(Violation, match="wrong data"), io.judging_errors():
        io.request("read", SECTORS)


def test_an_outage_may_lose_unflushed_writes_if_the_next_flush_fails(io):
    io.may_fail = io.file.flush_fails = True
    with io.judging_errors():
        io.request("read", SECTORS)
    assert io.crashed


def test_no_outage_may_lose_flushed_writes(io):
    io.flush()
    io.may_fail = io.file.flush_fails = True
    with pytest.raises(Violation, match="flushed data is missing"), io.judging_errors():
        io.request("read", SECTORS)


@pytest.mark.parametrize(
    ("rest", "verdict"), [(0, Violation), (512, Violation), (OSError(errno.ENOTCONN, ""), OSError)]
)
def test_a_short_read_is_a_violation_unless_its_rest_fails(tmp_path, rest, verdict):
    with patch("os.open"), patch("os.preadv", side_effect=[512, rest]), pytest.raises(verdict):
        DirectFile(tmp_path).read_bytes(range(2))

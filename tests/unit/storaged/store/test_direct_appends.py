"""Appends that the event loop starts, on a real file system. Power cuts: e2e/test_disk_cache.py."""

import errno
import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from fakes.waiting import DEADLINE_S, becomes_readable
from sheepfs.core.errors import DiskError
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid


@pytest.fixture
def rig(tmp_path):
    rig = Rig(MEDIUM._replace(log=256, pool=64), FileDisk(tmp_path))
    rig.store.close()
    rig.is_writing, rig.begin_write, rig.end_write = False, Mock(), Mock()
    try:
        rig.direct = DirectWriter()
    except OSError as error:
        pytest.skip(f"no direct I/O: {error.strerror}")
    with closing(rig.direct):
        rig.open(direct=rig.direct)
        try:
            if rig.direct._fd < 0:
                pytest.skip("no direct I/O")
            yield rig
        finally:
            rig.store.close()


def flushed(rig):
    """Return the reply to a flush, which must not come before its direct append has ended."""
    rig.write(oid(1), 0, block(1), NOTHING)
    rig.store.flush((replies := []).append)
    rig.rest()
    assert not replies
    while rig.end_write.call_count < rig.begin_write.call_count:
        assert becomes_readable(rig.direct, DEADLINE_S)
        rig.store.hear()
        rig.rest()
    return replies[0]


@pytest.mark.parametrize("shift", [0, 1], ids=["taken", "refused by the device"])
def test_an_append_counts_once_it_is_on_the_drive(rig, shift):
    rig.direct.start = lambda data, offset: DirectWriter.start(rig.direct, data, offset + shift)
    assert flushed(rig) is None
    rig.store.close()
    rig.open()
    assert rig.read(oid(1), 0) == block(1)


def test_a_failed_append_is_final(rig):
    def wait():
        del rig.direct.wait
        rig.direct.wait()
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    rig.direct.wait = wait
    assert isinstance(flushed(rig), DiskError)
    with pytest.raises(DiskError):
        rig.call("flush")

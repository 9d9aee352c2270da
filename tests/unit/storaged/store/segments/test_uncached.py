"""Large rows and appends past the page cache, and what a refusal or failure of that does."""

import errno
import fcntl
import os
from contextlib import closing, nullcontext

import pytest

from sheepfs.core.errors import DiskError
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING
from storaged.store.segments.store import SegmentStore
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid


@pytest.mark.parametrize("number", [0, errno.EINVAL, errno.EIO])
def test_a_direct_write_is_repeated_only_if_it_was_refused_untried(number, tmp_path, monkeypatch):
    rig, flags = Rig(MEDIUM._replace(log=256), FileDisk(tmp_path)), []
    rig.store.close()
    rig.is_writing = True

    def pwritev(fd, *arguments, real=os.pwritev):
        flags.append(fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_DIRECT | os.O_DSYNC))
        if number:
            raise OSError(number, os.strerror(number))
        return real(fd, *arguments)

    with closing(DirectWriter()) as direct:
        rig.store = SegmentStore(rig.disk, rig.health, rig, rig.sizes, direct=direct)
        with closing(rig.store), monkeypatch.context() as patch:
            if direct._fd < 0:
                pytest.skip("no direct I/O here")
            patch.setattr(os, "pwritev", pwritev)
            rig.write(oid(1), 0, data := b"".join(map(block, range(1, 100))), NOTHING)
            with pytest.raises(DiskError) if number == errno.EIO else nullcontext():
                rig.call("flush")
    assert flags == [os.O_DIRECT | os.O_DSYNC] * (1 if number == errno.EIO else 2)
    rig.open()
    with closing(rig.store):
        assert rig.used() == 0 if number == errno.EIO else rig.read(oid(1), 0, 99) == data

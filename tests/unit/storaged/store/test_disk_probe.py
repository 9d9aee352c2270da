"""What a failed sync of the probe's scratch file means for the disk."""

import errno
from unittest.mock import Mock

import pytest

from sheepfs.core.errors import DiskError
from storaged.store.disk import DiskHealth
from storaged.store.disk_probe import probe_disk


def failing_with(number):
    return Mock(fdatasync=Mock(side_effect=OSError(number, "sync")))


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_stays_in_use(number):
    probe_disk(failing_with(number), health := DiskHealth())
    assert health.failed is None


def test_any_other_failure_is_final():
    with pytest.raises(DiskError):
        probe_disk(failing_with(errno.EIO), health := DiskHealth())
    assert health.failed

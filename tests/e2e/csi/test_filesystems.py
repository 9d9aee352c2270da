"""What the events of a claim say when the kernel refuses."""

import errno
from unittest.mock import patch

import pytest

from sheepfs_csi import filesystems


def test_refused_growth_of_ext4_names_its_causes(tmp_path):
    refusal = PermissionError(errno.EPERM, "Operation not permitted")
    with (tmp_path / "device").open("w+b") as device, patch("fcntl.ioctl", side_effect=refusal):
        device.truncate(1 << 20)
        with pytest.raises(PermissionError, match="CAP_SYS_RESOURCE"):
            filesystems.grow("ext4", device.fileno(), tmp_path)

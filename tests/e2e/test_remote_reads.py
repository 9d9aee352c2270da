"""The read lane between real processes, on this kernel and on Debian's."""

import pytest

from e2e import remote_reads
from e2e.debian_kernel import run_in_guest
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import gate_cases, in_soak, slow

IN_GUEST = """
import os, pathlib
from e2e import remote_reads

remote_reads.are_verified(pathlib.Path("/tmp"))
print("PASSED reads on Linux", os.uname().release)
"""


@slow
@gate_cases("encrypted")
@pytest.mark.parametrize("how", ["plain", "encrypted", "without_io_uring"])
def test_remote_reads_are_right(tmp_path, how):
    if reason := missing_for_mount():
        pytest.skip(reason)
    remote_reads.are_verified(tmp_path, how != "without_io_uring", how == "encrypted")


@in_soak
def test_remote_reads_are_right_on_debians_kernel(tmp_path):
    run_in_guest(tmp_path, IN_GUEST, ("reads",))

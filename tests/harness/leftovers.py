"""Free what tests have written as the run goes on: its file system in memory has only 16 GiB.

Always holds: without the supervisor, all files are kept. So is a directory with a mount in it.
"""

import os
import shutil

import pytest

from harness.scratch import SCRATCH
from harness.supervisor import mounts_below

LASTING = "session-"
"""Begins the name of a directory that several test files use."""
_IS_SUPERVISED = "SHEEPFS_TEST_SCRATCH" in os.environ
_peak = (0.0, "")


def pytest_runtest_logreport(report):
    global _peak
    if _IS_SUPERVISED and SCRATCH.is_mount():
        total, _, free = shutil.disk_usage(SCRATCH)
        _peak = max(_peak, (1 - free / total, report.nodeid))


def pytest_terminal_summary(terminalreporter):
    """From 85 % on, nodes count as nearly full, and unrelated tests fail."""
    share, test = _peak
    if test:
        terminalreporter.line(f"the tests' file system was up to {share:.0%} full, at {test}")


def _empty(directory):
    if _IS_SUPERVISED and not mounts_below([directory]):
        shutil.rmtree(directory, ignore_errors=True)
        # Or pytest would give its name to a later test.
        directory.mkdir(exist_ok=True)


@pytest.fixture(autouse=True, scope="module")
def _no_files_of_a_module(tmp_path_factory):
    top = tmp_path_factory.getbasetemp()
    before = set(os.listdir(top))
    yield
    for name in set(os.listdir(top)) - before:
        if not name.startswith(LASTING) and (top / name).is_dir() and not (top / name).is_symlink():
            _empty(top / name)


@pytest.fixture(autouse=True)
def _no_files_of_a_test(request):
    # A cluster that a module's tests share may go on using a test's files, as a backup target.
    is_own = "tmp_path" in request.fixturenames and not request.node.get_closest_marker("e2e")
    directory = request.getfixturevalue("tmp_path") if is_own else None
    yield
    if directory:
        _empty(directory)

"""The supervisor and the plugins, on small test files of their own."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.bench_stalls import read_stalls, table
from e2e.soak import gate_cases, quick_or_slow
from fakes.mount_process import can_mount, mounted
from sheepctl.quickstart.processes import process_start, wait_for

TESTS = Path(__file__).parents[1]
CARELESS = """
import pathlib, signal, subprocess
from fakes.mount_process import MountProcess

def test_that_cleans_up_nothing(tmp_path):
    mount = MountProcess(tmp_path)
    mount.start()
    orphan = subprocess.check_output("setsid sleep 600 >&- 2>&- & echo $!", shell=True, text=True)
    pathlib.Path("new").write_text(f"{orphan}{mount.process.pid}\\n{mount.path}")
    pathlib.Path("new").rename("left")
    signal.pause()
"""
SKIPPING = """
import pytest
from harness.prerequisites import needs

@needs("sh", "no-such-program")
def test_by_mark(): pass

def test_by_call(): pytest.skip("needs root")

def test_elsewhere(): pytest.skip("not applicable: for arm64")
"""
WRITING = """
import pytest

def kept(tmp_path):
    return {path.stem for path in tmp_path.parent.glob("*/*.data")}

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    (tmp_path_factory.mktemp("shared") / "module.data").touch()
    (tmp_path_factory.mktemp("session-shared") / "session.data").touch()

def test_writes(tmp_path, shared): (tmp_path / "test.data").touch()

def test_next(tmp_path): assert kept(tmp_path) == {"module", "session"}
"""


@contextmanager
def supervised(directory, source, *arguments, **environment):
    (directory / "test_it.py").write_text(source)
    (directory / "pytest.ini").write_text(f"[pytest]\npythonpath = {TESTS}\nmarkers = stalls")
    (directory / "conftest.py").write_text(
        "pytest_plugins = ['harness.leftovers', 'harness.prerequisites', 'harness.stalls']"
    )
    environment |= {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with subprocess.Popen(
        [sys.executable, "-m", "harness.supervisor", "-ra", *arguments],
        cwd=directory,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


@gate_cases("SIGTERM-kill", "SIGINT-killpg")
@pytest.mark.skipif(not can_mount(), reason="needs /dev/fuse, and root or fusermount3")
@pytest.mark.parametrize("send", quick_or_slow([os.kill], [os.killpg]))
@pytest.mark.parametrize("name", quick_or_slow(["SIGTERM"], ["SIGINT"]))
def test_a_signal_leaves_no_process_mount_or_file(tmp_path, send, name):
    number = signal.Signals[name]
    with supervised(tmp_path, CARELESS) as process:
        wait_for((tmp_path / "left").exists, 120, "the test to mount")
        *pids, mount = (tmp_path / "left").read_text().splitlines()
        assert mounted(Path(mount))
        send(process.pid, number)
        process.communicate()
    assert process.returncode == 128 + number
    assert [process_start(int(pid)) for pid in pids] == [None, None]
    assert not mounted(Path(mount))
    assert not Path(mount).parent.exists()


@pytest.mark.parametrize(
    ("ci", "code", "summary"), [("", 0, " 3 skipped in"), ("true", 1, "1 failed, 1 skipped, 1 err")]
)
def test_a_missing_prerequisite_is_named_and_fails_only_in_ci(tmp_path, ci, code, summary):
    with supervised(tmp_path, SKIPPING, CI=ci) as process:
        output, _ = process.communicate()
    assert process.returncode == code
    assert summary in output.splitlines()[-1]
    assert "not installed: no-such-program" in output
    assert "needs root" in output


def test_a_long_wait_fails_the_benchmark_and_not_the_test(tmp_path):
    source = "def test(record_stall): record_stall('a read', 1, 2); record_stall('a flush', 3, 2)"
    with supervised(tmp_path, source, "-m", "stalls", "--junit-xml=junit.xml") as process:
        process.communicate()
    assert process.returncode == 0
    assert table(read_stalls(tmp_path / "junit.xml")).splitlines()[2:] == [
        "| a read | 1.00 | 2.00 | ok | test_it.py::test |",
        "| a flush | 3.00 | 2.00 | OVER | test_it.py::test |",
    ]


def test_files_go_with_their_test_or_module(tmp_path):
    (tmp_path / "test_later.py").write_text(
        "from test_it import kept\ndef test_it(tmp_path): assert kept(tmp_path) == {'session'}"
    )
    with supervised(tmp_path, WRITING) as process:
        output, _ = process.communicate()
    assert " 3 passed in" in output.splitlines()[-1], output

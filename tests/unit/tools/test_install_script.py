"""tools/quickstart in a checkout without .venv, on a host that has few programs."""

import shutil
import subprocess
import sys

import pytest

from harness.paths import REPOSITORY

TOOLS = REPOSITORY / "tools"


@pytest.fixture
def quickstart(tmp_path):
    (programs := tmp_path / "bin").mkdir()
    for name in ("bash", "basename", "dirname", "readlink", "mkdir", "env", "tail"):
        (programs / name).symlink_to(shutil.which(name))
    (tmp_path / "tools").mkdir()
    for name in ("quickstart", "lib-install.sh"):
        shutil.copy(TOOLS / name, tmp_path / "tools")

    def run(*words, python=sys.executable, scripts=None):
        for name, text in (scripts or {}).items():
            (programs / name).write_text(f"#!/bin/sh\n{text}\n")
            (programs / name).chmod(0o755)
        line, env = [tmp_path / "tools/quickstart", *words], {"PATH": programs, "PYTHON": python}
        return subprocess.run(line, env=env, capture_output=True, text=True)

    return run


def test_without_apt_all_that_is_missing_is_named_at_once(quickstart):
    done = quickstart(python="/no/python")
    assert done.returncode == 1
    for lack in ("Python 3.11", "the program etcd", "the program gcc", "headers of libfuse 3"):
        assert lack in done.stderr
    assert "isal" not in done.stderr
    assert "etcd" not in quickstart(scripts={"etcd": ""}).stderr


def test_with_apt_it_is_installed(quickstart, tmp_path):
    quickstart(python="/no/python", scripts={"id": "echo 0", "apt-get": 'echo "$@"; exit 1'})
    asked = set((tmp_path / ".cache/apt.log").read_text().split())
    assert asked >= {"python3-venv", "etcd-server", "fuse3", "libisal2", "gcc", "libfuse3-dev"}


@pytest.mark.parametrize("option", ["--help", "--stop"])
def test_help_and_stop_need_no_installation(quickstart, option):
    assert quickstart(option, python="/no/python").returncode == 0

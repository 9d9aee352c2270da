"""tools/quickstart in a checkout without .venv, on a host that has few programs."""

import shutil
import subprocess
import sys

import pytest

from harness.paths import REPOSITORY
from harness.prerequisites import needs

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


@pytest.mark.slow
def test_an_ordinary_user_installs_through_sudo(quickstart, tmp_path):
    scripts = {"id": "echo 1000", "apt-get": "", "sudo": 'echo sudo "$@"; exit 1'}
    quickstart(python="/no/python", scripts=scripts)
    assert (tmp_path / ".cache/apt.log").read_text().startswith("sudo env ")


@pytest.mark.slow
def test_nothing_is_installed_beside_a_python_that_is_too_old(quickstart, tmp_path):
    scripts = {"id": "echo 0", "apt-get": "", "old": "echo Python 3.10.12; exit 1"}
    assert "3.10.12. Needs Python 3.11" in quickstart(python="old", scripts=scripts).stderr
    assert not (tmp_path / ".cache/apt.log").exists()


@pytest.mark.slow
@needs("dpkg")
def test_nothing_is_installed_if_the_etcd_of_apt_is_too_old(quickstart, tmp_path):
    for name in ("dpkg", "sed"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    offer = '[ "$3" = etcd-server ] && echo Version: 3.3.25+dfsg-7 || echo Version: 3.11.2-1'
    scripts = {"id": "echo 0", "apt-get": "", "apt-cache": offer}
    assert "only etcd-server 3.3.25" in quickstart(python="/no/python", scripts=scripts).stderr
    assert not (tmp_path / ".cache/apt.log").exists()


@pytest.mark.parametrize(
    ("newest", "has_venv", "chosen"),
    [("exit 0", False, "newest"), ("exit 1", False, "system"), ("exit 0", True, "venv")],
)
def test_a_new_venv_gets_the_newest_python_and_then_keeps_it(tmp_path, newest, has_venv, chosen):
    """The newest Python exits with 1 if it lacks its headers."""
    (tmp_path / "tools").mkdir()
    shutil.copy(TOOLS / "lib-install.sh", tmp_path / "tools")
    (tmp_path / ".python-version").write_text("3.99\n")
    pythons = {"newest": tmp_path / "python3.99", "venv": tmp_path / "other"}
    for python, text in zip(pythons.values(), (newest, ""), strict=True):
        python.write_text(f"#!/bin/sh\n{text}\n")
        python.chmod(0o755)
    if has_venv:
        (tmp_path / ".venv/bin").mkdir(parents=True)
        (tmp_path / ".venv/bin/python").symlink_to(pythons["venv"])
    line = ["bash", "-ec", '. tools/lib-install.sh; printf %s "$system_python"']
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    found = subprocess.check_output(line, cwd=tmp_path, env=env, text=True)
    assert found == str(pythons.get(chosen, "/usr/bin/python3"))

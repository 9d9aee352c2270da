"""The advice on how to install what the console and the EBS API need."""

import sys

from harness.paths import REPOSITORY
from sheepfs.runtime import extras


def test_the_requirements_are_those_of_the_project():
    project = (REPOSITORY / "pyproject.toml").read_text()
    assert not [each for each in extras.REQUIREMENTS.values() if f'"{each}"' not in project]


def test_the_command_uses_an_installer_that_the_environment_has(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", "/a b/python")
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(extras, "find_spec", lambda _: True)
    with_pip = "'/a b/python' -m pip install 'jinja2>=3.1,<4'"
    assert extras.install_command(["jinja2"]) == with_pip
    monkeypatch.setattr(extras, "find_spec", lambda _: None)
    assert extras.install_command(["jinja2"]) == f"'/a b/python' -m ensurepip && {with_pip}"
    (tmp_path / "pyvenv.cfg").write_text("home = /usr/bin\nuv = 0.9.0\n")
    assert extras.install_command(["jinja2"]).startswith("uv pip install --python '/a b/python' ")

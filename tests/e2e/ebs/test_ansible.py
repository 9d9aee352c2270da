"""Ansible's modules for Amazon, unchanged."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from pathlib import Path

from e2e.ebs.conftest import Ebs
from e2e.ebs.machines import CONTROLLER, running
from e2e.soak import in_soak

pytestmark = in_soak  # What it installs has 600 MB.

PLAYBOOK = Path(__file__).parents[1] / "ebs.yml"


def test_a_playbook_manages_volumes_and_snapshots(ebs: Ebs, tmp_path: Path) -> None:
    venv.create(tmp_path / "venv", with_pip=True)
    programs = tmp_path / "venv/bin"
    # Compiled, it would take minutes more.
    install = ("-m", "pip", "install", "--quiet", "--no-compile", "ansible", "boto3")
    subprocess.run([programs / "python", *install], check=True, timeout=1200)
    with running(ebs, "vm1", *CONTROLLER):
        done = subprocess.run(
            [programs / "ansible-playbook", PLAYBOOK], env={**os.environ, **ebs.env},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600, check=False,
        )  # fmt: skip
    print(done.stdout, file=sys.stderr)
    assert done.returncode == 0

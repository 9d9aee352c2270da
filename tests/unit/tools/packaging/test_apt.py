"""Neither an upgrade of Debian nor our instructions make apt remove what a host needs."""

import re
import subprocess

import pytest

from harness.paths import REPOSITORY

NEW_PYTHON = "python3 3.11.2-1+b1 < 3.13.5-1 /var/cache/apt/archives/python3.deb"
REMOVAL = "sheepfs 0.3~deb12 > - **REMOVE**"
UPGRADE = "sheepfs 0.3~deb12 < 0.3~deb13 /root/sheepfs.deb"


@pytest.mark.parametrize(
    ("plan", "is_stopped"),
    [
        ([REMOVAL, NEW_PYTHON], True),
        ([NEW_PYTHON, UPGRADE, "sheepfs-pve 0.3~deb12 > - **REMOVE**"], True),
        ([NEW_PYTHON, UPGRADE], False),
        ([REMOVAL, NEW_PYTHON, UPGRADE], False),
        ([REMOVAL], False),
        ([REMOVAL, "python3 3.11.2-1 > - **REMOVE**"], False),
        ([REMOVAL, "python3 3.11.2-1 < 3.11.9-1 **CONFIGURE**"], False),
        ([], False),
    ],
)
def test_the_hook_stops_only_a_removal_for_another_python(plan, is_stopped):
    told = "\n".join(["VERSION 2", "APT::Architecture=amd64", "", *plan, ""])
    hook = REPOSITORY / "tools/packaging/apt-hook"
    done = subprocess.run([hook], input=told, text=True, capture_output=True, check=False)
    assert (done.returncode, "would remove sheepfs" in done.stderr) == (is_stopped, is_stopped)


@pytest.mark.parametrize(
    "page",
    [
        "README",
        "docs/guide/install",
        "docs/guide/proxmox",
        "docs/operation/upgrade",
        "docs/reference/installation",
    ],
)
def test_no_install_line_names_a_package_that_conflicts_with_proxmox(page):
    assert not re.findall(r"apt-get install [^#`\n]*qemu", (REPOSITORY / f"{page}.md").read_text())

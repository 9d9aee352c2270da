"""The commands of the manual's first pages run in order on a fresh quickstart."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from e2e.mounted_cluster import missing_for_mount, run
from e2e.soak import in_soak
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import wait_for

DOCS = Path(__file__).parents[2] / "docs/guide"
PAGES = ("disks.md", "snapshots.md", "backup.md")
NEED_A_GUEST_OR_A_DRIVE = (
    "Freeze the guest's file systems",
    "Get one file out of a snapshot",
)
NEED_A_MOUNT_BELOW_MNT = (
    "Snapshot and copy through the mount",
    "Open a backup without restoring it",
)


def documented_commands():
    lines = [
        shlex.split(line, comments=True)
        for page in PAGES
        for section in re.split(r"^#+ ", (DOCS / page).read_text(), flags=re.MULTILINE)
        if not section.startswith(NEED_A_GUEST_OR_A_DRIVE + NEED_A_MOUNT_BELOW_MNT)
        for line in re.findall(r"^(?:    (?=\w)|\$ )(.+)", section, re.MULTILINE)
    ]
    assert {line[0] for line in lines} == {"sheepctl"}
    assert not [word for line in lines for word in line if re.match(r"/|\w+://", word)]
    return lines


def test_the_commands_need_only_a_quickstart():
    assert documented_commands()


@in_soak
def test_the_commands_run_in_order(tmp_path, monkeypatch):
    if reason := missing_for_mount():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    lines = documented_commands()
    quickstart = (sys.executable, "-m", "sheepctl", "quickstart")
    try:
        run(*quickstart, "--detach")
        cluster = LocalCluster(tmp_path / ".sheepfs")
        for line in lines:
            cluster.sheepctl(*line[1:])
        Path("mnt/a").write_bytes(b"abc")
        Path("mnt/b").touch()
        os.truncate("mnt/a", 1)
        Path("mnt/a").replace("mnt/b")
        Path("mnt/b").unlink()
        told = r"(?s):sheepctl: \S.* rolled .* resized a from .* deleted b\n.* deleted b\n"
        wait_for(lambda: re.search(told, cluster.sheepctl("events").stdout), 60, "the events")
        assert cluster.sheepctl("status").stdout
    finally:
        run(*quickstart, "--stop")

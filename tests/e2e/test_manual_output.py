"""The output that the manual shows in its `console` blocks is the commands' standard output.

The commands run in order on one cluster like quickstart's. Numbers and the widths of columns may
differ, and `…` stands for any text. `tools/manual output` rewrites the output that does not match.
"""

import os
import re
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import StartError, wait_for

REPOSITORY = Path(__file__).parents[2]
PAGES = (
    "docs/operation/monitoring.md",
    "docs/guide/snapshots.md",
    "docs/guide/backup.md",
    "docs/guide/tutorial.md",
    "docs/operation/runbooks/restore-vm.md",
    "README.md",  # Last, because it kills a daemon.
)
EXAMPLE = re.compile(r"^\$ (.+)\n((?:(?!\$ |```).*\n)*)", re.MULTILINE)
RENEW = os.environ.get("SHEEPFS_RENEW_MANUAL") == "1"


def without_details(text):
    """Drop what differs between runs: ids, sizes, times, the leader and the layout."""
    text = re.sub(r"(\b[0-9a-f]{4,}\b|\d[\d.,]*)( ([KMGT]iB|B|ms|s)\b)?", "0", text)
    return " ".join(re.sub(r"─+|  leader", "", text).split())


def matches(shown, printed):
    parts = (re.escape(part.strip()) for part in without_details(shown).split("…"))
    return bool(re.fullmatch(".*".join(parts), without_details(printed)))


def output_of(cluster, command):
    program, *arguments = shlex.split(command)
    if program == "sheepctl":
        done = cluster.sheepctl(*arguments)
    else:
        command = command.replace("PID", str(cluster.nodes[3].pid))
        done = subprocess.run(["bash", "-ec", command], capture_output=True, text=True, check=True)
    text = done.stdout.replace(str(Path.cwd()), "/srv")
    return "".join(f"{line.rstrip()}\n" for line in text.splitlines())


def as_printed(cluster, example):
    """Run an example. Return it unchanged if it is true, and otherwise with the real output."""
    command, shown = example.groups()
    if shown and command == "sheepctl cluster status":
        # The status follows the previous command with a delay.
        with suppress(StartError):
            wait_for(lambda: matches(shown, output_of(cluster, command)), DEADLINE_S, "the status")
            return example[0]
    printed = output_of(cluster, command)
    return example[0] if matches(shown, printed) else f"$ {command}\n{printed}"


def test_only_details_may_differ():
    assert matches("node 3:  20 GiB\n…", "node 12: 0 B\nand more")
    assert not matches("health: ok\n…", "health: degraded\nok")
    assert not matches("NAME", "NAME SIZE")


@pytest.mark.slow
def test_the_commands_print_what_the_manual_shows(tmp_path, monkeypatch):
    if reason := missing_for_mount():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    cluster = QuickCluster(tmp_path / ".sheepfs", has_zones=True)
    try:
        Mounted(cluster, tmp_path / "mnt").start()
        cluster.sheepctl("vdi", "create", "vm1", "20G")
        for page in (REPOSITORY / name for name in PAGES):
            output_of(cluster, "dd if=/dev/urandom of=mnt/vm1.raw bs=1M count=2 conv=notrunc,fsync")
            true = EXAMPLE.sub(lambda example: as_printed(cluster, example), page.read_text())
            if RENEW:
                page.write_text(true)
            assert page.read_text() == true, f"{page.name} is outdated: run `tools/manual output`"
            if page.name == "snapshots.md":
                cluster.sheepctl("vdi", "delete", "vm2")  # The tutorial's reader has only vm1.
    finally:
        cluster.destroy()

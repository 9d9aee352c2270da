"""An import that is ended halfway leaves no VDI behind."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from e2e.mounted_cluster import Mounted
from e2e.soak import slow

pytestmark = slow


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_import_that_is_ended_leaves_no_vdi(mounted: Mounted, number: int) -> None:
    cluster = mounted.cluster
    before = cluster.sheepctl("vdi", "list", "--json").stdout
    command = [sys.executable, "-m", "sheepctl", *cluster.options, "vdi", "import", "-", "half"]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        # More than it reads ahead: once this is taken, data has gone into the VDI.
        process.stdin.write(b"\1" * (20 << 20))
        process.stdin.flush()
        process.send_signal(number)
        assert process.wait(60) == (130 if number == signal.SIGTERM else -number)
    assert json.loads(cluster.sheepctl("vdi", "list", "--json").stdout) == json.loads(before)
    if number == signal.SIGTERM:
        assert "half" not in cluster.sheepctl("trash", "list").stdout

"""An import that is ended halfway leaves no VDI behind."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak

pytestmark = in_soak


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


INTERRUPTED_WHILE_SENDING = """
import signal, traceback
from sheepctl.__main__ import run
from sheepfs.replication.sending import Sender
send = Sender.send
def interrupted(*arguments):
    if any(f.f_code.co_qualname == "VolumeWriter.write" for f, _ in traceback.walk_stack(None)):
        Sender.send = send
        signal.raise_signal(signal.SIGINT)
    send(*arguments)
Sender.send = interrupted
run()
"""


def test_ctrl_c_between_counting_a_write_and_sending_it_ends_a_command(mounted):
    program = [sys.executable, "-c", INTERRUPTED_WHILE_SENDING, *mounted.cluster.options]
    command = [*program, "vdi", "import", "-", "torn"]
    done = subprocess.run(command, input=b"\1" * (20 << 20), capture_output=True, timeout=120)
    assert done.returncode == 130, done.stderr
    assert b"Traceback" not in done.stderr
    assert "torn" not in mounted.cluster.sheepctl("vdi", "list").stdout

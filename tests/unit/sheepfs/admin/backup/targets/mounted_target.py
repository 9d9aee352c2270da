"""Running `sheepctl backup mount`."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from fakes.waiting import DEADLINE_S, becomes_readable

SHEEPCTL = (sys.executable, "-m", "sheepctl")
needs_fuse = pytest.mark.skipif(
    not os.access("/dev/fuse", os.R_OK | os.W_OK), reason="/dev/fuse cannot be opened"
)


@contextmanager
def mount_command(*words, enter=()):
    """Yield the process once it serves. `enter` are words before its command line."""
    argv = [*enter, *SHEEPCTL, "backup", "mount", "--json", *words]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert becomes_readable(process.stdout)
            answer = json.loads(process.stdout.readline())
            assert answer.keys() == {"target", "directory", "points"}, answer
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(DEADLINE_S)
            finally:
                process.kill()

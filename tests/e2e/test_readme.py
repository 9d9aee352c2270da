"""The README's first commands, as an ordinary user types them.

The user's sudo is a stand-in, with which the commands would fail: where all packages are installed,
nothing needs it. `tests/unit/tools/test_install_script.py` has the host that lacks some.
"""

import os
import re
import signal
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest

from e2e.mounted_cluster import missing_for_mount
from e2e.quickstart_script import REPOSITORY
from e2e.soak import slow
from e2e.test_manual_output import EXAMPLE, matches
from fakes.waiting import DEADLINE_S
from harness.prerequisites import needs
from harness.scratch import SCRATCH
from sheepctl.quickstart.local_cluster import START_S, LocalCluster
from sheepctl.quickstart.processes import wait_for

NOBODY = 65534
FIRST_PART = (REPOSITORY / "README.md").read_text().partition("\n## What it does\n")[0]
PYTHON = REPOSITORY / ".venv/bin/python"
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
READING_ALL = [
    "--securebits=+no_setuid_fixup",
    "--inh-caps=+dac_read_search",
    "--ambient-caps=+dac_read_search",
]
"""For a checkout that others cannot reach, such as one in root's home."""
OPEN_FUSE = """
mkdir dev
mount -t tmpfs none dev
mknod -m 666 dev/fuse c 10 229
mount --bind dev/fuse /dev/fuse
echo ready
exec cat
"""


@contextmanager
def becoming_nobody(home):
    """Yield the prefix of a command, by which root runs it as another user.

    It runs in a mount namespace in which everybody may open /dev/fuse, as on a host with udev.
    """
    os.chown(home, NOBODY, NOBODY)
    line = ["unshare", "--mount", "--propagation=private", "sh", "-ec", OPEN_FUSE]
    with subprocess.Popen(line, cwd=home, stdin=PIPE, stdout=PIPE, text=True) as namespace:
        assert namespace.stdout.readline() == "ready\n"
        prefix = ["nsenter", f"--target={namespace.pid}", "--mount", "--wd", *AS_NOBODY]
        probe = subprocess.run([*prefix, "sh", "-c", 'test -x "$0"', PYTHON], check=False)
        yield prefix if probe.returncode == 0 else [*prefix, *READING_ALL]


class User:
    """Somebody who is not root, in a folder of their own that has the checkout's `tools`."""

    def __init__(self, home, prefix):
        self.home, self.settings, self._prefix = home, "true", prefix
        (home / "tools").symlink_to(REPOSITORY / "tools")
        (home / "sudo").write_text('#!/bin/sh\necho "$*" >>"$HOME/sudo-calls"; exit 1\n')
        (home / "sudo").chmod(0o755)
        env = {"HOME": str(home), "PATH": f"{home}:/usr/local/bin:/usr/bin:/bin"}
        self._how = {"cwd": home, "env": env, "text": True, "stderr": subprocess.STDOUT}

    def start(self, line, output):
        words = [*self._prefix, "bash", "-c", f"exec {line}"]
        return subprocess.Popen(words, stdout=output, **self._how)

    def attempt(self, line):
        words = [*self._prefix, "bash", "-c", f"{self.settings}\n{line}"]
        return subprocess.run(words, stdout=PIPE, timeout=START_S, **self._how)

    def type(self, line):
        done = self.attempt(line)
        assert done.returncode == 0, f"{line}: {done.stdout}"
        return done.stdout


@pytest.fixture
def user():
    if reason := missing_for_mount():
        pytest.skip(reason)
    with ExitStack() as stack:
        # Not in tmp_path, which other users cannot reach.
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=SCRATCH)))
        prefix = stack.enter_context(becoming_nobody(home)) if os.geteuid() == 0 else []
        user = User(home, prefix)
        yield user
        for mount in ("vdis", "mnt"):
            user.attempt(f"fusermount3 -uz {mount}")
        LocalCluster(home / ".sheepfs").destroy()


def type_the_main_job(user, mount, boot, clone):
    """Quickstart's cluster stands in for a real one, and a folder of the user for /mnt/vdis."""
    user.type("mkdir vdis")
    paused = "-S -display none -nic none -monitor stdio <<<quit"
    for line in (mount, f"{boot} {paused}", clone, "fusermount3 -u /mnt/vdis"):
        user.type(line.replace("/mnt/vdis", str(user.home / "vdis")))
    assert "vm2.raw" in user.type("sheepctl vdi list")


def type_the_example(user, pid):
    *steps, (status, health) = EXAMPLE.findall(FIRST_PART)
    for command, shown in steps:
        printed = user.type(command.replace("PID", pid))
        assert matches(shown, printed), f"{command}: {printed}"
    # The status follows the death of a daemon with a delay.
    wait_for(lambda: matches(health, user.attempt(status).stdout), DEADLINE_S, "the status")
    user.type(*re.findall(r"again, run `(.*)`", FIRST_PART))
    wait_for(lambda: "health: ok" in user.attempt(status).stdout, DEADLINE_S, "the node's return")


@slow
@needs("qemu-io", "qemu-system-x86_64")
def test_an_ordinary_user_can_type_the_first_part(user):
    quickstart, _, *main_job = re.findall(r"^ {4}(\S.*)", FIRST_PART, re.MULTILINE)
    screen = user.home / "first-terminal"
    with screen.open("w") as output, user.start(quickstart, output) as first:
        try:
            wait_for(
                lambda: "Ctrl-C" in screen.read_text() or first.poll() is not None,
                START_S,
                "quickstart's advice",
            )
            advice = screen.read_text()
            assert first.poll() is None, advice
            (user.settings,) = re.findall(r"export SHEEPFS_ETCD=.*", advice)
            type_the_main_job(user, *main_job)
            type_the_example(user, *re.findall(r"Break it +kill -9 (\d+)", advice))
            first.send_signal(signal.SIGINT)
            assert first.wait(START_S) == 0, screen.read_text()
        finally:
            first.kill()
    assert not LocalCluster(user.home / ".sheepfs").running()
    assert not (user.home / "sudo-calls").exists()

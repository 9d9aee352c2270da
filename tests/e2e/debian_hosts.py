"""Whole Debian systems, each booted on a host of its own (`partition.Hosts`) by systemd-nspawn.

Always holds:
- What a system writes goes into a layer of its own above one common tree, and goes with it.
"""

from __future__ import annotations

import fcntl
import os
import platform
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

from e2e.partition import on_network
from e2e.soak import SOAK
from harness.scratch import SCRATCH
from sheepctl.quickstart.local_cluster import is_mounted
from sheepctl.quickstart.processes import wait_for

BOOT_S = 180.0
PAUSE_FACTOR = 10
LONGEST_PAUSE_S = 3.0
"""A command that is repeated first waits `PAUSE_FACTOR` times its last duration, up to this."""
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
REPOSITORY = Path(__file__).parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "sheepfs-tests")
"""Shared by all checkouts: what is kept here takes minutes to make."""
KEPT_S = 24 * 3600
"""For packages, which would otherwise pile up."""
PROGRAMS = ("sheepfs", "storaged", "systemd", "tools", "pyproject.toml")
"""What packages are made of, but for documentation."""
NUMBERS = {"bookworm": "12", "trixie": "13"}
QUICK_XZ = "DPKG_DEB_COMPRESSOR_LEVEL=0"
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
SETTINGS = ("etc/resolv.conf", "etc/pip.conf", CERTIFICATES)
"""Files that a system needs from this machine to reach the same mirrors."""
COSTLY_RECOMMENDS = "bash-completion ca-certificates cryptsetup-bin qemu-utils"
"""The packages recommend these, but a cluster runs without them."""


def missing() -> str:
    """Say why there can be no such systems here; empty when there can."""
    if os.geteuid() != 0:
        return "needs root to boot systems"
    for program, package in (("debootstrap",) * 2, ("systemd-nspawn", "systemd-container")):
        if shutil.which(program) is None:
            return f"needs {program}: apt-get install {package}"
    if shutil.which("git") is None or not (REPOSITORY / ".git").exists():
        return "needs git and a clone, from which the packages are made"
    return "" if Path("/dev/fuse").exists() else "needs /dev/fuse"


@contextmanager
def _making(name: str) -> Iterator[None]:
    """Wait for other tests that make the same."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def bare_tree(suite: str) -> Path:
    """Return a Debian as its installer leaves it. It is kept for the next run: use a `Layer`."""
    return _kept_tree(f"{suite}-bare", partial(make_tree, suite=suite))


def minimal_tree(suite: str) -> Path:
    """Like `bare_tree`, but with only apt and systemd, which is cheap enough for the gate."""
    return _kept_tree(f"{suite}-minimal", partial(_make_minimal_tree, suite=suite))


def _kept_tree(name: str, make: Callable[[Path], None]) -> Path:
    tree, made = CACHE / name, CACHE / f"{name}.made"
    with _making(tree.name):
        if not made.exists():
            shutil.rmtree(tree, ignore_errors=True)
            # debootstrap mounts /proc, and leaves it there if it is killed.
            new = SCRATCH / f"sheepfs-bare-{os.getpid()}"
            make(new)
            _run_ahead("mv", new, tree)
            made.touch()
    return tree


def packages(suite: str, directory: Path, release: str = "") -> Path:
    """Return a directory with what `tools/package` makes, there.

    Packages are kept until a program changes. What git knows counts, committed or not.
    This machine builds them, but in a soak a bare Debian does.

    Args:
        directory: for a system that makes them; it is not there yet.
        release: the commit to make them of, instead of this checkout.
    """
    git = ["git", "-C", str(REPOSITORY)]
    changed = release or subprocess.check_output([*git, "stash", "create"], text=True).strip()
    changed = changed or "HEAD"
    programs = [f"{changed}:{name}" for name in PROGRAMS]
    state = sha256(subprocess.check_output([*git, "rev-parse", *programs])).hexdigest()[:16]
    is_here = not SOAK and platform.freedesktop_os_release().get("VERSION_CODENAME") == suite
    state += "-here" if is_here else ""
    made, unfinished = CACHE / f"{suite}-packages-{state}", CACHE / f"{suite}-packages-new"
    with _making(f"{suite}-packages"):
        for kept in CACHE.glob(f"{suite}-packages-*"):
            if kept == unfinished or kept.stat().st_mtime < time.time() - KEPT_S:
                shutil.rmtree(kept)
        if not made.exists():
            archive = subprocess.check_output([*git, "archive", changed])
            if is_here:
                _build_here(archive, directory, unfinished)
            elif not (SOAK or release):
                _build_here(archive, directory, unfinished, "--debian", NUMBERS[suite])
            else:
                _build(archive, suite, directory, unfinished)
            unfinished.rename(made)
    return made


def _run_ahead(*line: str | Path) -> None:
    """Run a step that other tests wait for: Linux shares the processors among sessions."""
    done = subprocess.run(
        line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )
    assert done.returncode == 0, f"{line[-1]}\n{done.stdout[-5000:]}"


def _build_here(archive: bytes, directory: Path, output: Path, *options: str) -> None:
    source = directory / "source"
    source.mkdir(parents=True)
    subprocess.run(["tar", "-C", source, "-x"], input=archive, check=True)
    settings = (QUICK_XZ, f"PATH={PATH}", f"TMPDIR={directory}")
    _run_ahead("env", *settings, source / "tools/package", *options, output)
    shutil.rmtree(directory)


def _build(archive: bytes, suite: str, directory: Path, output: Path) -> None:
    layer = Layer(directory, bare_tree(suite))
    try:
        source = layer.root / "root/sheepfs"
        source.mkdir()
        subprocess.run(["tar", "-C", str(source), "-x"], input=archive, check=True)
        run_in_tree(
            layer.root, f"apt-get update && {QUICK_XZ} /root/sheepfs/tools/package /root/packages"
        )
        shutil.copytree(layer.root / "root/packages", output)
    finally:
        layer.remove()


def make_tree(root: Path, suite: str, *options: str) -> None:
    """Install a Debian into `root`; `options` are debootstrap's."""
    CACHE.mkdir(parents=True, exist_ok=True)
    mirror = [os.environ["DEBIAN_MIRROR"]] if "DEBIAN_MIRROR" in os.environ else []
    more = "--include=ca-certificates,dbus"
    _run_ahead("debootstrap", more, *options, f"--cache-dir={CACHE}", suite, root, *mirror)
    _configure(root)


def _make_minimal_tree(root: Path, suite: str) -> None:
    options = [
        "--variant=apt",
        "--include=systemd,dbus",
        "--skip=chroot/mount,cleanup/apt",
        '--aptopt=Acquire::Languages "none"',
        "--dpkgopt=force-unsafe-io",
    ]
    if suite == "bookworm":  # Or it installs all of Perl to merge /usr.
        options.append("--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr")
    mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
    _run_ahead("mmdebstrap", *options, suite, root, mirror)
    _configure(root)
    never = f"Package: {COSTLY_RECOMMENDS}\nPin: version *\nPin-Priority: -1\n"
    (root / "etc/apt/preferences.d/never").write_text(never)


def _configure(root: Path) -> None:
    """Let a new tree install packages from this machine's mirrors, without questions."""
    for name in SETTINGS:
        if Path("/", name).exists():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(Path("/", name), root / name)
    (root / "etc/apt/apt.conf.d/90yes").write_text('APT::Get::Assume-Yes "true";\n')
    (root / "etc/dpkg/dpkg.cfg.d/no-sync").write_text("force-unsafe-io\n")


def run_in_tree(root: Path, command: str) -> None:
    """Run what a person would type at a system that is not booted; it must succeed."""
    taken = ("PIP_", "http_proxy=", "https_proxy=", "no_proxy=")
    own = [f"{name}={value}" for name, value in os.environ.items()]
    environment = [*(line for line in own if line.startswith(taken)), f"PATH={PATH}", "HOME=/root"]
    line = ["env", "-i", *environment, "DEBIAN_FRONTEND=noninteractive", "chroot", str(root)]
    _run_ahead(*line, "bash", "-ec", command)


class Layer:
    """A tree that shows another one, and keeps its own changes."""

    def __init__(self, directory: Path, *below: Path) -> None:
        self._directory = directory
        self.changes = directory / "changes"
        self.root = directory / "root"
        for path in (self.changes, directory / "work", self.root):
            path.mkdir(parents=True)
        lower = ":".join(map(str, below))
        options = f"lowerdir={lower},upperdir={self.changes},workdir={directory}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", self.root], check=True)

    def unmount(self) -> None:
        """Show it no more; what was changed is still there."""
        if is_mounted(self.root):
            subprocess.run(["umount", self.root], check=True)

    def remove(self) -> None:
        """Take it away with all that was changed."""
        self.unmount()
        shutil.rmtree(self._directory)


class System:
    """One booted Debian.

    Args:
        root: its tree.
        network: file of its network namespace.
        disk: a directory that it finds mounted at `/var/lib/sheepfs/disk1`; None: it has none.
    """

    def __init__(self, name: str, root: Path, network: Path, disk: Path | None) -> None:
        self.name = name
        self.root = root
        self._network = network
        self._log = (disk or root).with_suffix(".console")
        machine = f"sheepfs-{os.getpid()}-{name}"
        # systemd-nspawn puts a system's own control groups below those in which it runs itself: in
        # common ones, systems would take each other's services away.
        trees = [Path("/sys/fs/cgroup", tree) for tree in ("", "unified", "systemd")]
        self._groups = [tree / machine for tree in trees if (tree / "cgroup.procs").exists()]
        enter = "".join(f"echo $$ >{group}/cgroup.procs; " for group in self._groups)
        self._argv = [
            *("sh", "-ec", f'{enter}exec "$@"', "sh"),
            *("systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit"),
            *(f"--directory={root}", f"--machine={machine}", "--console=pipe"),
            *(f"--network-namespace-path={network}", "--bind=/dev/fuse"),
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self._first = 0
        """Its process 1, as this machine counts."""
        self._last_line: list[str] = []
        self._repeat_at = 0.0
        if disk is not None:
            self.bind(disk, "/var/lib/sheepfs/disk1")
        (root / "etc/hostname").write_text(f"{name}\n")
        (root / "etc/machine-id").write_text("")

    def bind(self, directory: Path, place: str) -> None:
        """From its next boot on, have it find a directory of this machine mounted at a place."""
        directory.mkdir(exist_ok=True)
        self._argv.append(f"--bind={directory}:{place}")

    def boot(self) -> None:
        """Start it, and wait until all its services are."""
        self.switch_on()
        self.wait_booted()

    def switch_on(self) -> None:
        """Start it."""
        self._link("up")
        for group in self._groups:
            group.mkdir(exist_ok=True)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def wait_booted(self) -> None:
        """Wait until all its services are started."""

        def is_up() -> bool:
            assert not self.has_ended(), self._log.read_text()[-3000:]
            state = ["systemctl", "is-system-running"]
            return self._find_first() and self._run(state).stdout.strip() in ("running", "degraded")

        wait_for(is_up, BOOT_S, f"{self.name} to boot")

    def _find_first(self) -> bool:
        """Return whether it has a process 1."""
        self._first = 0
        if self._process is not None and not self.has_ended():
            children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
            self._first = int((children.read_text().split() or ["0"])[0])
        return bool(self._first)

    def shut_down(self) -> None:
        """Tell it to power off in order; `has_ended` says when it has."""
        # Source: systemd(1), SIGRTMIN+4. A command could be killed before it reports success.
        os.kill(self._first, signal.SIGRTMIN + 4)

    def has_ended(self) -> bool:
        """Return whether it is off."""
        return self._process is None or self._process.poll() is not None

    def unplug(self) -> None:
        """Take its network away, until it is switched on again."""
        self._link("down")

    def take_address(self) -> str:
        """Remove its IP address, and return it."""
        address = self._ip("-4", "-brief", "address", "show", "eth0").split()[2]
        self._ip("address", "delete", address, "dev", "eth0")
        return address

    def give_address(self, address: str) -> None:
        """Give it an IP address."""
        self._ip("address", "add", address, "dev", "eth0")

    @contextmanager
    def without_cable(self) -> Iterator[None]:
        """Cut it off from all other hosts during the block."""
        self._link("down")
        try:
            yield
        finally:
            self._link("up")

    def switch_off(self) -> None:
        """End it as a power cut does: nothing that ran there says goodbye."""
        if self._process is not None:
            self._link("down")
            if self._find_first():
                os.kill(self._first, signal.SIGKILL)
            else:
                self._process.kill()
            self._process.wait(30)
            self._process, self._first = None, 0
            for group in self._groups:
                wait_for(partial(_remove, group), 30, f"{group} to be empty")

    def type(self, command: str) -> str:
        """Run what a person would type as root; it must succeed. Returns what it prints."""
        done = self._run(["bash", "-ec", command])
        assert done.returncode == 0, f"{self.name}: {command}\n{done.stdout}\n{self.journal()}"
        return done.stdout

    def path(self, name: str) -> Path:
        """Return where this machine's programs find a file that is there, also in a mount."""
        return Path(f"/proc/{self._first}/root{name}")

    def journal(self, unit: str = "") -> str:
        """Return what its services have said last, or all that one of them has ever said."""
        # From outside: at the end of a shutdown systemd stops all processes, and nsenter with them.
        line = ["journalctl", "--no-pager", f"--directory={self.root}/var/log/journal"]
        which = f"--unit={unit}" if unit else "--lines=60"
        return self._run_paced([*line, which], stderr=subprocess.DEVNULL).stdout

    def enter(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs a program on it."""
        inside = ["nsenter", f"--target={self._first}", "--all"]
        return [*inside, "env", "-i", f"PATH={PATH}", "HOME=/root", *argv]

    def on_its_network(self) -> AbstractContextManager[None]:
        """Have this thread, and what it starts in the block, use the system's loopback."""
        return on_network(self._network)

    def _link(self, state: str) -> None:
        self._ip("link", "set", "eth0", state)

    def _ip(self, *words: str) -> str:
        return subprocess.check_output(
            ["nsenter", f"--net={self._network}", "ip", *words], text=True
        )

    def _run(self, argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return self._run_paced(self.enter(argv), stderr=subprocess.STDOUT)

    def _run_paced(self, line: list[str], stderr: int) -> subprocess.CompletedProcess[str]:
        """Pause between equal commands, or a test that polls takes most of a processor."""
        if line == self._last_line:
            time.sleep(max(0.0, self._repeat_at - time.monotonic()))
        start = time.monotonic()
        done = subprocess.run(
            line,
            stdin=subprocess.DEVNULL,  # At a terminal, sheepctl would ask before it formats.
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            # Linux shares the processors among sessions, and all of pytest's workers are in one.
            start_new_session=True,
        )
        end = time.monotonic()
        self._last_line = line
        self._repeat_at = end + min(PAUSE_FACTOR * (end - start), LONGEST_PAUSE_S)
        return done


def _remove(group: Path) -> bool:
    """Remove a control group and all below; tell whether it is gone."""
    with suppress(OSError):
        for directory, _, _ in os.walk(group, topdown=False):
            os.rmdir(directory)
    return not group.exists()

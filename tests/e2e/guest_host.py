"""A Debian host in a guest, for what needs a kernel of its own, such as dm-crypt.

It boots with systemd and udev. Its kernel is Debian's User-mode Linux: emulated by QEMU,
`cluster init` takes minutes.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from hashlib import sha256
from pathlib import Path

from e2e import debian_hosts, guest
from e2e.partition import Hosts

KERNEL = guest.REPOSITORY / ".cache/user-mode-linux"
PYTHON = Path(sys.executable).resolve()
ADDRESS = "10.0.0.1"
COMMAND_S = 1800.0
SLOWDOWN = 4
"""How many seconds pass here during one of the guest's: see slow_clock.c."""
PACKAGES = (
    "systemd,systemd-sysv,udev,dbus,kmod,iproute2,e2fsprogs,fuse3,python3,etcd-server,etcd-client,"
    "cryptsetup-bin,qemu-utils"
)
AGENT = """
import json, subprocess, tty
with open("/dev/ttyS0", "r+b", buffering=0) as port:
    tty.setraw(port)
    port.write(b"ready\\n")
    while line := port.readline():
        done = subprocess.run(
            ["bash", "-ec", json.loads(line)], text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        reply = json.dumps([done.returncode, done.stdout]).encode() + b"\\n"
        while reply:
            reply = reply[port.write(reply) :]
"""
DRIVE_RULES = """
KERNEL=="ubd[b-h]", SYMLINK+="drive-$attr{serial}"
# This kernel takes one LUKS header in 256 for a partition table of Acorn's PowerTec.
KERNEL=="ubd[b-h][0-9]*", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1"
"""
UNIT = """[Unit]
Before=network-online.target etcd.service
[Service]
ExecStartPre=ip address add ${GUEST_ADDRESS} dev ${GUEST_LINK}
ExecStartPre=ip link set ${GUEST_LINK} up
ExecStart=python3 -S /opt/agent.py
Restart=always
"""


def missing() -> str:
    """Say why there can be no such host here; empty when there can."""
    if os.geteuid() != 0 or not (shutil.which("mmdebstrap") and shutil.which("cc")):
        return "needs root, mmdebstrap and a C compiler"
    if PYTHON.parts[1] in ("home", "root", "tmp"):
        return f"needs a Python that services can see, which {PYTHON} is not"
    return "" if KERNEL.exists() else "needs User-mode Linux: tools/test --all fetches it on x86-64"


def debian_tree() -> Path:
    """Return a Debian of this machine's release. It is kept for the next run."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    packages = PACKAGES if suite == "bookworm" else f"{PACKAGES},systemd-cryptsetup"
    mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
    options = ["--variant=apt", f"--include={packages}", "--dpkgopt=force-unsafe-io"]
    if suite == "bookworm":
        options.append("--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr")
    return debian_hosts._kept_tree(
        f"{suite}-guest-{sha256(packages.encode()).hexdigest()[:8]}",
        lambda root: debian_hosts._run_ahead("mmdebstrap", *options, suite, root, mirror),
    )


def build_system(directory: Path) -> None:
    """Make the image of a system that runs this checkout, with this machine's Python packages."""
    root = directory / "root"
    subprocess.run(["cp", "-a", debian_tree(), root], check=True)
    _install_python(root)
    _install_sheepfs(root)
    (root / "etc/systemd/system/multi-user.target.wants/etcd.service").unlink()
    debian_hosts.run_in_tree(root, f"{PYTHON} -m compileall -q /opt/sheepfs/s* /opt/sheepfs/tools")
    make_image(root, directory)
    shutil.rmtree(root)


def make_image(root: Path, directory: Path, slowdown: int = SLOWDOWN) -> None:
    """Adapt a Debian tree to this kind of guest, and make the image of a new system from it."""
    source, library = Path(__file__).with_name("slow_clock.c"), directory / "slow_clock.so"
    clock = f"-DSLOWDOWN={slowdown}", f"-DSTART_S={int(time.time())}"
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", *clock, "-o", library, source], check=True)
    (modules,) = KERNEL.glob("usr/lib/uml/modules/*")
    shutil.copytree(modules, root / "usr/lib/modules" / modules.name, symlinks=True)
    units = root / "etc/systemd/system"
    (root / "opt/agent.py").write_text(AGENT)
    (units / "agent.service").write_text(UNIT)
    (units / "multi-user.target.wants/agent.service").symlink_to("../agent.service")
    # Its drives have no SMART, and each look is costly.
    (units / "sheepfs-smart.timer").unlink(missing_ok=True)
    (units / "sheepfs-smart.timer").symlink_to("/dev/null")
    (root / "etc/udev/rules.d/50-drives.rules").write_text(DRIVE_RULES)
    (root / "etc/modules").write_text("ipv6\nfuse\n")
    for generator in (root / "usr/lib/systemd/system-generators").iterdir():
        if not ("cryptsetup" in generator.name or "fstab" in generator.name):
            generator.unlink()  # Each would run at every reload of systemd.
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n127.0.1.1 host1 host2 host3\n")
    (root / "etc/hostname").unlink(missing_ok=True)
    (root / "etc/machine-id").write_text("")
    with (root / "etc/default/sheepfs").open("a") as settings:
        settings.write("SHEEPFS_PREALLOCATE_MIB=64\nSTORAGED_OPTIONS=--pgs=4\n")
    debian_hosts.run_in_tree(root, f"depmod {modules.name}; touch /etc/.updated /var/.updated")
    subprocess.run(["mkfs.ext4", "-q", "-d", root, directory / "installed.img", "4G"], check=True)


def _install_python(root: Path) -> None:
    """Copy the Python that this machine's packages were built for, unless it is Debian's."""
    if PYTHON.parent == Path("/usr/bin"):
        return
    prefix = PYTHON.parents[1]
    unneeded = shutil.ignore_patterns("test", "site-packages", "*.a")
    for part in ("bin", "lib"):
        target = root / prefix.relative_to("/") / part
        shutil.copytree(prefix / part, target, symlinks=True, ignore=unneeded, dirs_exist_ok=True)


def _install_sheepfs(root: Path) -> None:
    home = root / "opt/sheepfs"
    for name in ("sheepfs", "storaged", "tools/sheepctl", "tools/sheephost"):
        shutil.copytree(guest.REPOSITORY / name, home / name)
    unneeded = shutil.ignore_patterns("mypy*", "*boto*", "ruff", "selenium", "__editable__*")
    shutil.copytree(sysconfig.get_path("purelib"), home / "libraries", ignore=unneeded)
    (home / ".venv/bin").mkdir(parents=True)
    paths = ["/opt/sheepfs", "/opt/sheepfs/tools", "/opt/sheepfs/libraries"]
    for program in Path(sys.executable).parent.glob("sheep*"):
        body = program.read_text().partition("\n")[2]
        script = home / ".venv/bin" / program.name
        script.write_text(f"#!{PYTHON} -S\nimport sys; sys.path[:1] = {paths}\n{body}")
        script.chmod(0o755)
        (root / "usr/local/bin" / program.name).symlink_to("/" / script.relative_to(root))
    for unit in (guest.REPOSITORY / "systemd").glob("sheepfs*"):
        shutil.copy(unit, root / "etc/systemd/system")


def _connect_tap(network: Hosts, name: str) -> None:
    """Bridge the link of a host's namespace to a device for its guest."""
    commands = """
        address flush dev eth0
        tuntap add tap0 mode tap
        link add bridge up type bridge forward_delay 0
        link set eth0 master bridge
        link set tap0 master bridge up
    """
    subprocess.run([*network.enter(name), "ip", "-batch", "-"], input=commands.encode(), check=True)


class GuestHost:
    """A host with the system whose image is in a directory. Its drives are files there.

    Args:
        network: where it takes the place of the host with its name. Without one, it has only
            `ADDRESS`, on its loopback.
    """

    def __init__(self, directory: Path, name: str = "host1", network: Hosts | None = None) -> None:
        self.directory = directory
        self.name = name
        self._network = network
        if network:
            _connect_tap(network, name)
        self._process: subprocess.Popen[bytes] | None = None

    def install(self) -> None:
        """Give it a new system. Its data drives keep their content."""
        subprocess.run(["cp", "installed.img", f"{self.name}.img"], cwd=self.directory, check=True)

    def drive(self, name: str) -> Path:
        """Return the file of a data drive, which is blank at first."""
        path = self.directory / f"{self.name}-{name}.img"
        if not path.exists():
            path.touch()
            os.truncate(path, 400 << 20)
        return path

    def boot(self, *drives: str) -> None:
        """Start it with these drives, which it knows as /dev/drive-NAME."""
        self.switch_on(*drives)
        self.wait_booted()

    def switch_on(self, *drives: str) -> None:
        """Like `boot`, without waiting."""
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(COMMAND_S)
        port, bays = f"fd:{theirs.fileno()}", zip("bcdefgh", drives, strict=False)
        cores = sorted(os.sched_getaffinity(0))
        core, enter, link, address, devices = cores[-1], [], "lo", f"{ADDRESS}/32", []
        if network := self._network:
            # The first host does most, so it shares its core last.
            number = network.names.index(self.name)
            core = cores[min(number, len(cores) - 1)]
            enter, link = network.enter(self.name), "eth0"
            address = f"{network.address(self.name)}/24"
            devices = [f"eth0=tuntap,tap0,02:00:00:00:00:{number + 1:02x}"]
        argv = [
            *enter,
            # Each system call switches between two processes, which is much cheaper on one core.
            *("taskset", "--cpu-list", str(core)),
            *("env", f"LD_PRELOAD={self.directory / 'slow_clock.so'}"),
            *(KERNEL / "usr/bin/linux.uml", "mem=2500M", "uml_dir=.", "quiet", *devices),
            *(f"ubda={self.name}.img", "root=/dev/ubda", "rw", "con=null", "con0=null,fd:1"),
            *("ssl=null", f"ssl0={port},{port}", f"systemd.hostname={self.name}"),
            *(f"systemd.setenv=GUEST_LINK={link}", f"systemd.setenv=GUEST_ADDRESS={address}"),
            *(f"ubd{bay}={self.drive(name).name},,{name}" for bay, name in bays),
        ]
        with theirs, self._console.open("wb") as console:
            self._process = subprocess.Popen(
                argv, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=console, stderr=console,
                pass_fds=[theirs.fileno()], start_new_session=True,
            )  # fmt: skip

    def wait_booted(self) -> None:
        """Wait until it takes commands."""
        assert self._socket.recv(100) == b"ready\n", self._console.read_text()

    @property
    def _console(self) -> Path:
        return self.directory / f"{self.name}.console"

    def switch_off(self) -> None:
        """End it as a power cut does: what its kernel has not written to a drive is lost."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._socket.close()
            self._process = None

    def attempt(self, command: str) -> tuple[int, str]:
        """Run what a person would type as root. Returns its exit code, and what it prints."""
        print(f"{self.name}# {command}", flush=True)
        self._socket.sendall(json.dumps(command).encode() + b"\n")
        with self._socket.makefile("rb") as replies:
            code, said = json.loads(replies.readline())
        print(said, end="", flush=True)
        return code, said

    def type(self, command: str) -> str:
        """Like `attempt`, for a command that must succeed."""
        code, said = self.attempt(command)
        assert code == 0, said + self.attempt("journalctl --no-pager --lines=25")[1]
        return said

"""A Debian host in a guest, for what needs a kernel of its own, such as dm-crypt.

It boots with systemd and udev, runs this checkout with this machine's Python packages, and has no
network. Its kernel is Debian's User-mode Linux: emulated by QEMU, `cluster init` takes minutes.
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
from hashlib import sha256
from pathlib import Path

from e2e import debian_hosts, guest

KERNEL = guest.REPOSITORY / ".cache/user-mode-linux"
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
UNIT = f"""[Unit]
Before=network-online.target etcd.service
[Service]
ExecStartPre=ip address add {ADDRESS}/32 dev lo
ExecStart=python3 -S /opt/agent.py
Restart=always
"""


def missing() -> str:
    """Say why there can be no such host here; empty when there can."""
    if os.geteuid() != 0 or not (shutil.which("mmdebstrap") and shutil.which("cc")):
        return "needs root, mmdebstrap and a C compiler"
    if Path(sys.executable).resolve().parent != Path("/usr/bin"):
        return "needs Debian's own Python"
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
    """Make the image of a newly installed system."""
    source, library = Path(__file__).with_name("slow_clock.c"), directory / "slow_clock.so"
    options = "-shared", "-fPIC", "-O2", f"-DSLOWDOWN={SLOWDOWN}"
    subprocess.run(["cc", *options, "-o", library, source], check=True)
    root = directory / "root"
    subprocess.run(["cp", "-a", debian_tree(), root], check=True)
    (modules,) = KERNEL.glob("usr/lib/uml/modules/*")
    shutil.copytree(modules, root / "usr/lib/modules" / modules.name, symlinks=True)
    _install_sheepfs(root)
    units = root / "etc/systemd/system"
    (root / "opt/agent.py").write_text(AGENT)
    (units / "agent.service").write_text(UNIT)
    (units / "multi-user.target.wants/agent.service").symlink_to("../agent.service")
    (units / "multi-user.target.wants/etcd.service").unlink()
    (units / "sheepfs-smart.timer").unlink()  # Its drives have no SMART, and each look is costly.
    (units / "sheepfs-smart.timer").symlink_to("/dev/null")
    (root / "etc/udev/rules.d/50-drives.rules").write_text(DRIVE_RULES)
    (root / "etc/modules").write_text("ipv6\nfuse\n")
    for generator in (root / "usr/lib/systemd/system-generators").iterdir():
        if not ("cryptsetup" in generator.name or "fstab" in generator.name):
            generator.unlink()  # Each would run at every reload of systemd.
    (root / "etc/hostname").write_text("host1\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost host1\n")
    (root / "etc/default/sheepfs").write_text(
        "SHEEPFS_PREALLOCATE_MIB=64\nSTORAGED_OPTIONS=--pgs=4\n"
    )
    debian_hosts.run_in_tree(
        root,
        f"depmod {modules.name}; python3 -m compileall -q /opt/sheepfs/s* /opt/sheepfs/tools;"
        " touch /etc/.updated /var/.updated",
    )
    image = directory / "installed.img"
    subprocess.run(["mkfs.ext4", "-q", "-d", root, image, "3G"], check=True)
    shutil.rmtree(root)


def _install_sheepfs(root: Path) -> None:
    home = root / "opt/sheepfs"
    for name in ("sheepfs", "storaged", "tools/sheepctl"):
        shutil.copytree(guest.REPOSITORY / name, home / name)
    unneeded = shutil.ignore_patterns("mypy*", "*boto*", "ruff", "selenium", "__editable__*")
    shutil.copytree(sysconfig.get_path("purelib"), home / "libraries", ignore=unneeded)
    (home / ".venv/bin").mkdir(parents=True)
    paths = ["/opt/sheepfs", "/opt/sheepfs/tools", "/opt/sheepfs/libraries"]
    for program in Path(sys.executable).parent.glob("sheep*"):
        body = program.read_text().partition("\n")[2]
        script = home / ".venv/bin" / program.name
        script.write_text(f"#!/usr/bin/python3 -S\nimport sys; sys.path[:1] = {paths}\n{body}")
        script.chmod(0o755)
        (root / "usr/local/bin" / program.name).symlink_to("/" / script.relative_to(root))
    for unit in (guest.REPOSITORY / "systemd").glob("sheepfs*"):
        shutil.copy(unit, root / "etc/systemd/system")


class GuestHost:
    """The host whose system `build_system` has made in a directory. Its drives are files there."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def install(self) -> None:
        """Give it a new system. Its data drives keep their content."""
        subprocess.run(["cp", "installed.img", "system.img"], cwd=self.directory, check=True)

    def drive(self, name: str) -> Path:
        """Return the file of a data drive, which is blank at first."""
        path = self.directory / f"{name}.img"
        if not path.exists():
            path.touch()
            os.truncate(path, 400 << 20)
        return path

    def boot(self, *drives: str) -> None:
        """Start it with these drives, which it knows as /dev/drive-NAME."""
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(COMMAND_S)
        port, bays = f"fd:{theirs.fileno()}", zip("bcdefgh", drives, strict=False)
        argv = [
            # Each system call switches between two processes, which is much cheaper on one core.
            *("taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))),
            *("env", f"LD_PRELOAD={self.directory / 'slow_clock.so'}"),
            *(KERNEL / "usr/bin/linux.uml", "mem=1500M", "uml_dir=.", "quiet"),
            *("ubda=system.img", "root=/dev/ubda", "rw", "con=null", "con0=null,fd:1"),
            *("ssl=null", f"ssl0={port},{port}"),
            *(f"ubd{bay}={self.drive(name).name},,{name}" for bay, name in bays),
        ]
        with theirs, (self.directory / "console").open("wb") as console:
            self._process = subprocess.Popen(
                argv, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=console, stderr=console,
                pass_fds=[theirs.fileno()], start_new_session=True,
            )  # fmt: skip
        assert self._socket.recv(100) == b"ready\n", (self.directory / "console").read_text()

    def switch_off(self) -> None:
        """End it as a power cut does: what its kernel has not written to a drive is lost."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._socket.close()
            self._process = None

    def attempt(self, command: str) -> tuple[int, str]:
        """Run what a person would type as root. Returns its exit code, and what it prints."""
        print(f"# {command}", flush=True)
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

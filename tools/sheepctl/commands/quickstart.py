"""`sheepctl quickstart`: start or stop a cluster on this machine."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import sys
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from types import FrameType

from sheepctl.quickstart.local_cluster import EBS_PORT, LocalCluster, is_mounted
from sheepctl.quickstart.processes import StartError
from sheepctl.terminal import machine_of
from sheepfs.admin.base.mounts import real_path
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.mount.mountpoint import CONTAINER_OPTIONS
from sheepfs.runtime.extras import install_command
from sheephost.machine.machine import Machine

FIRST_VDI = ("vm1", "20G")
FUSE_DEVICE = "/dev/fuse"
OLDEST_ETCD = (3, 4)


def _about_disks(mount: Path | None) -> str:
    if mount is None:
        return """it has no mount

  Look around     sheepctl vdi list    (after the export below)
  From Python     sheepfs.connect()"""
    disk = shlex.quote(str(mount / "vm1.raw"))
    return f"""every virtual disk is a file in {mount}

  Look around     ls -l {shlex.quote(str(mount))}
  Boot a VM       qemu-system-x86_64 -m 2G -cdrom installer.iso \\
                    -drive file={disk},format=raw,if=virtio,cache=none
  Another disk    qemu-img create -f raw {shlex.quote(str(mount / "vm2.raw"))} 20G"""


def next_steps(cluster: LocalCluster, mount: Path | None, detached: bool) -> str:
    """Return suggestions for what to try next."""
    bin_directory = Path(sys.executable).parent
    where = shlex.quote(str(cluster.directory))
    settings = f"SHEEPFS_ETCD={cluster.etcd_address}"
    if cluster.secure:
        settings += f" SHEEPFS_IDENTITY={shlex.quote(str(cluster.identity))}"
    stop = f"sheepctl quickstart --dir {where} --stop" if detached else "press Ctrl-C"
    ebs = ""
    if cluster.ebs.pid is not None:
        port = cluster.ports["ebs"]
        where_ebs = "" if port == EBS_PORT else f" --endpoint http://127.0.0.1:{port}"
        ebs = f"""
  EBS's API       eval "$(sheepctl ebs key create ci --env{where_ebs})"
                  aws ec2 describe-volumes"""
    if ebs and mount:
        ebs += f"""
  Its instances   qemu-system-x86_64 … -uuid $(cat /proc/sys/kernel/random/uuid) \\
                    -device virtio-scsi-pci,id=sheepfs \\
                    -qmp unix:{shlex.quote(str(cluster.monitors))}/vm1.sock,server=on,wait=off"""
    console = ""
    if cluster.console.pid is not None:
        console = f"""
  In the browser  http://{cluster.address("console")}    {console_login(cluster)}"""
    return f"""
A sheepfs cluster runs on this machine; {_about_disks(mount)}
  Administer      export {settings} PATH={shlex.quote(str(bin_directory))}:$PATH
                  sheepctl cluster status; sheepctl top{console}{ebs}
  Metrics         curl http://127.0.0.1:{cluster.ports["node1-metrics"]}/metrics
  Break it        kill -9 {cluster.nodes[3].pid}    (a storage daemon; disks go on working)
  Stop            {stop}    (the disks stay in {where})
{_about_sudo()}"""


def _about_sudo() -> str:
    if os.geteuid() != 0 or os.environ.get("SUDO_UID", "0") == "0":
        return ""
    return """
Under sudo, the disks and the processes belong to root. So type these commands in a
shell of root (sudo -s). Quickstart itself needs no sudo.
"""


def console_login(cluster: LocalCluster) -> str:
    """Return how to log in to the console; create a first user if there is none."""
    if cluster.sheepctl("console", "user", "list", "--names").stdout.strip():
        return "(another user: sheepctl console user create NAME)"
    made = json.loads(cluster.sheepctl("console", "user", "create", "admin", "--json").stdout)
    return f"(name {made['name']}, password {made['password']})"


def start(cluster: LocalCluster, mount: Path | None, ebs: bool, console: bool) -> None:
    """Bring everything up and make the first VDI if there is none."""
    print("Starting etcd and three storage daemons ...", flush=True)
    cluster.start()
    if mount:
        print(f"Mounting at {mount} ...", flush=True)
        cluster.mount(mount)
    if cluster.secure:
        cluster.sheepctl("cluster", "security", "--require")
    if not json.loads(cluster.sheepctl("vdi", "list", "--json").stdout):
        cluster.sheepctl("vdi", "create", *FIRST_VDI)
    if ebs:
        cluster.serve_ebs(mount)
    started = [*cluster.nodes.values()]
    if console:
        # Without them, the console's schedules would never run, and it would show no alerts.
        cluster.start_scheduler_and_alerts()
        started += cluster.scheduler, cluster.alerts
        cluster.serve_console()
    for process in started:
        if process.pid is None:  # A node seemed ready if another program took its port.
            raise StartError(f"{process.name} ended while starting{process.last_words()}")


def stop_on(signal_number: int, _frame: FrameType | None) -> None:
    """Make SIGTERM and SIGHUP (the terminal is gone) do what Ctrl-C does."""
    raise KeyboardInterrupt


def watch(cluster: LocalCluster) -> None:
    """Report processes that exit; return when none is left (another quickstart stopped them)."""
    alive = cluster.running()
    while alive:
        time.sleep(0.5)
        before, alive = alive, cluster.running()
        for process in cluster.processes():
            if process.name in before and process.name not in alive:
                print(f"{process.name} has ended. Its log: {process.log}", flush=True)


@contextmanager
def _starting(cluster: LocalCluster) -> Iterator[None]:
    """Hold the lock. If the block fails or is interrupted, stop only what it has started."""
    with cluster.lock():
        # VMs may be waiting in a mount whose process has died.
        mounted = [process.name for path, process in cluster.mounts.items() if is_mounted(path)]
        before = {*cluster.running(), *mounted}
        try:
            yield
        except BaseException:
            cluster.stop(spared=before)
            raise


def run(cluster: LocalCluster, mount: Path | None, detach: bool, ebs: bool, console: bool) -> int:
    """Start, say what to do next, and (unless detached) stay until Ctrl-C."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop_on)
    already = len(cluster.running()) == len(cluster.processes())
    is_watching = False
    try:
        with _starting(cluster):
            start(cluster, mount, ebs, console)
            advice = next_steps(cluster, mount, detach or already)
        if detach or already:
            print(advice, flush=True)
            return 0
        is_watching = True
        print(advice, flush=True)
        watch(cluster)
        with cluster.lock(wait=True):
            cluster.stop(spared=cluster.running())  # Another quickstart may have begun since.
    except KeyboardInterrupt:
        if not is_watching:
            print(f"\nInterrupted. Still running: {', '.join(cluster.running()) or 'nothing'}")
            return 0
        with suppress(OSError):  # The terminal may be gone.
            print("\nStopping ...", flush=True)
        with cluster.lock(wait=True):
            cluster.stop()
    print(f"Stopped. The data is in {cluster.directory}")
    return 0


def _mount_point(cluster: LocalCluster, wanted: str) -> Path | None:
    """Return where to mount; None, after saying why, if this host cannot. Raises StartError."""
    try:
        os.close(os.open(FUSE_DEVICE, os.O_RDWR))
    except OSError as error:
        print(
            f"quickstart: cannot open {FUSE_DEVICE} ({error.strerror}), so there is no mount.\n"
            "  sheepctl, the APIs and the console work without one. VMs need it: modprobe fuse,\n"
            f"  or give this container {CONTAINER_OPTIONS}",
            file=sys.stderr,
        )
        return None
    path = real_path(Path(wanted))
    if is_mounted(path) and path not in cluster.mounts:
        raise StartError(f"something else is mounted at {path}: unmount it, or see --mount")
    return path


def _version_if_too_old(machine: Machine) -> str:
    """Return the version of etcd; empty if it will do, or is unknown."""
    printed = machine.execute(["etcd", "--version"]).stdout
    found = re.search(r"etcd Version: ((\d+)\.(\d+)\S*)", printed)
    return found[1] if found and (int(found[2]), int(found[3])) < OLDEST_ETCD else ""


def _check_installed(machine: Machine, ebs: bool, console: bool, mounts: bool) -> None:
    """Name all that is missing before anything starts. Raises TerminalError."""
    packages = {"etcd": "etcd-server"} | ({"fusermount3": "fuse3"} if mounts else {})
    wanted = {program: packages[program] for program in machine.missing_programs(*packages)}
    if find_spec("pyfuse3") is None:
        wanted["sheepfs"] = "sheepfs"  # The package sheepctl comes without the mount.
    problems = []
    if wanted:
        problem = f"{' and '.join(wanted)} must be installed first"
        if not machine.missing_programs("apt-get"):
            problem += f": run apt-get install {' '.join(wanted.values())}"
        problems.append(problem)
    if "etcd" not in wanted and (version := _version_if_too_old(machine)):
        oldest = ".".join(map(str, OLDEST_ETCD))
        problems.append(f"etcd {version} is too old: put etcd {oldest} or later first in PATH")
    modules = ["hypercorn", "starlette"] if ebs or console else []
    modules += ["botocore"] * ebs + ["jinja2"] * console
    if absent := [module for module in modules if not find_spec(module)]:
        extra = "ebs" if ebs else "console"
        problems.append(
            f"--{extra} needs Python packages that are not installed ({', '.join(absent)}):"
            f" run {install_command(absent)}"
        )
    if problems:
        raise TerminalError("; ".join(problems))


def _stop(cluster: LocalCluster) -> int:
    if not cluster.directory.is_dir():
        print(f"Nothing was ever started in {cluster.directory}")
        return 0
    with cluster.lock():
        cluster.stop()
    print(f"Stopped. The data is in {cluster.directory}")
    return 0


def quickstart(arguments: Namespace) -> int:
    if arguments.stop and arguments.detach:
        raise UsageError("give --detach or --stop, not both")
    try:
        cluster = LocalCluster(Path(arguments.dir), secure=arguments.secure, has_zones=True)
        if arguments.secure and not cluster.secure:
            raise StartError(f"{cluster.directory} has a cluster without certificates: see --dir")
        if arguments.stop:
            return _stop(cluster)
        mount = _mount_point(cluster, arguments.mount)
        _check_installed(machine_of(arguments), arguments.ebs, arguments.console, mount is not None)
        # Its nodes share a drive, of which each would take up to 1 GiB while it is empty.
        cluster.env["SHEEPFS_PREALLOCATE_MIB"] = os.environ.get("SHEEPFS_PREALLOCATE_MIB", "128")
        return run(cluster, mount, arguments.detach, arguments.ebs, arguments.console)
    except (StartError, OSError) as error:
        # Not as a SheepError, which is one line: this quotes the end of a log.
        print(f"quickstart: {error}", file=sys.stderr)
        return 1

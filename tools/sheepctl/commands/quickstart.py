"""`sheepctl quickstart`: start or stop a cluster on this machine."""

from __future__ import annotations

import json
import os
import shlex
import signal
import sys
import time
from argparse import Namespace
from importlib.util import find_spec
from pathlib import Path
from types import FrameType

from sheepctl.quickstart.local_cluster import EBS_PORT, LocalCluster
from sheepctl.quickstart.processes import StartError
from sheepctl.setup.steps import missing_programs
from sheepfs.core.errors import TerminalError, UsageError

FIRST_VDI = ("vm1", "20G")


def next_steps(cluster: LocalCluster, mount: Path, detached: bool) -> str:
    """Return suggestions for what to try next."""
    bin_directory = Path(sys.executable).parent
    disk = shlex.quote(str(mount / "vm1.raw"))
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
                  aws ec2 describe-volumes
  Its instances   qemu-system-x86_64 … -uuid $(cat /proc/sys/kernel/random/uuid) \\
                    -device virtio-scsi-pci,id=sheepfs \\
                    -qmp unix:{shlex.quote(str(cluster.monitors))}/vm1.sock,server=on,wait=off"""
    console = ""
    if cluster.console.pid is not None:
        console = f"""
  In the browser  http://{cluster.address("console")}    {console_login(cluster)}"""
    return f"""
A sheepfs cluster runs on this machine; every virtual disk is a file in {mount}

  Look around     ls -l {shlex.quote(str(mount))}
  Boot a VM       qemu-system-x86_64 -m 2G -cdrom installer.iso \\
                    -drive file={disk},format=raw,if=virtio,cache=none
  Another disk    qemu-img create -f raw {shlex.quote(str(mount / "vm2.raw"))} 20G
  Administer      export {settings} PATH={shlex.quote(str(bin_directory))}:$PATH
                  sheepctl cluster status; sheepctl top{console}{ebs}
  Metrics         curl http://127.0.0.1:{cluster.ports["node1-metrics"]}/metrics
  Break it        kill -9 {cluster.nodes[3].pid}    (a storage daemon; disks go on working)
  Stop            {stop}    (the disks stay in {where})
"""


def console_login(cluster: LocalCluster) -> str:
    """Return how to log in to the console; create a first user if there is none."""
    if cluster.sheepctl("console", "user", "list", "--names").stdout.strip():
        return "(another user: sheepctl console user create NAME)"
    made = json.loads(cluster.sheepctl("console", "user", "create", "admin", "--json").stdout)
    return f"(name {made['name']}, password {made['password']})"


def start(cluster: LocalCluster, mount: Path, ebs: bool, console: bool) -> None:
    """Bring everything up and make the first VDI if there is none."""
    print("Starting etcd and three storage daemons ...", flush=True)
    cluster.start()
    print(f"Mounting at {mount} ...", flush=True)
    cluster.mount(mount)
    if cluster.secure:
        cluster.sheepctl("cluster", "security", "--require")
    if not json.loads(cluster.sheepctl("vdi", "list", "--json").stdout):
        cluster.sheepctl("vdi", "create", *FIRST_VDI)
    if ebs:
        cluster.serve_ebs(mount)
    if console:
        cluster.serve_console()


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


def run(cluster: LocalCluster, mount: Path, detach: bool, ebs: bool, console: bool) -> int:
    """Start, say what to do next, and (unless detached) stay until Ctrl-C."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop_on)
    already = len(cluster.running()) == len(cluster.processes())
    try:
        with cluster.lock():
            start(cluster, mount, ebs, console)
        print(next_steps(cluster, mount, detach or already), flush=True)
        if detach or already:
            return 0
        watch(cluster)
    except KeyboardInterrupt:
        print("\nStopping ...", flush=True)
    except StartError:
        if not already:
            cluster.stop()
        raise
    cluster.stop()
    print(f"Stopped. The data is in {cluster.directory}")
    return 0


def _check_installed(ebs: bool, console: bool) -> None:
    """Name all that is missing before anything starts. Raises TerminalError."""
    packages = {"etcd": "etcd-server", "fusermount3": "fuse3"}
    wanted = [packages[program] for program in missing_programs(*packages)]
    if find_spec("pyfuse3") is None:
        wanted.append("sheepfs")  # The package sheepctl comes without the mount.
    remedies = [f"apt-get install {' '.join(wanted)}"] if wanted else []
    if (ebs and not find_spec("botocore")) or ((ebs or console) and not find_spec("hypercorn")):
        extra = "ebs" if ebs else "console"
        remedies.append(f"{shlex.quote(sys.executable)} -m pip install 'sheepfs[{extra}]'")
    if remedies:
        raise TerminalError(f"something is not installed: run {'; '.join(remedies)}")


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
        _check_installed(arguments.ebs, arguments.console)
        # Its nodes share a drive, of which each would take up to 1 GiB while it is empty.
        cluster.env["SHEEPFS_PREALLOCATE_MIB"] = os.environ.get("SHEEPFS_PREALLOCATE_MIB", "128")
        mount = Path(os.path.abspath(arguments.mount))
        return run(cluster, mount, arguments.detach, arguments.ebs, arguments.console)
    except (StartError, OSError) as error:
        # Not as a SheepError, which is one line: this quotes the end of a log.
        print(f"quickstart: {error}", file=sys.stderr)
        return 1

"""Start or stop a one-machine cluster; `tools/quickstart` runs this after installing.

usage: tools/quickstart [--dir DIR] [--mount DIR] [--secure] [--ebs] [--console] [--detach | --stop]

Starts etcd, three storage daemons and a mount on this machine, and makes a first virtual disk.
Runs until Ctrl-C. Data stays in --dir: the next run finds it again.

  --dir DIR    where data, logs and pid files are kept (default: ./.sheepfs)
  --mount DIR  where the disks are shown as files (default: ./mnt)
  --secure     use certificates and encrypt all traffic (choose on the first run)
  --ebs        also serve the Amazon EBS API
  --console    also serve the web console, and print how to log in
  --detach     start, then return; everything keeps running
  --stop       stop all processes and mounts of --dir; the data is kept
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import sys
import time
from pathlib import Path
from types import FrameType

from local.local_cluster import EBS_PORT, LocalCluster
from local.processes import StartError

FIRST_VDI = ("vm1", "20G")


def next_steps(cluster: LocalCluster, mount: Path, detached: bool) -> str:
    """Return suggestions for what to try next."""
    bin_directory = Path(sys.executable).parent
    disk = shlex.quote(str(mount / "vm1.raw"))
    where = shlex.quote(str(cluster.directory))
    settings = f"SHEEPFS_ETCD={cluster.etcd_address}"
    if cluster.secure:
        settings += f" SHEEPFS_IDENTITY={shlex.quote(str(cluster.identity))}"
    stop = f"tools/quickstart --dir {where} --stop" if detached else "press Ctrl-C"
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
  Administer      export {settings} PATH={bin_directory}:$PATH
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


def main() -> int:
    """Entry point."""
    usage, _, text = (__doc__ or "").partition("\n\n")[2].partition("\n\n")
    parser = argparse.ArgumentParser(
        prog="tools/quickstart",
        usage=usage.removeprefix("usage: "),
        description=text,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    parser.add_argument("-h", "--help", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--dir", type=Path, default=Path(".sheepfs"), help=argparse.SUPPRESS)
    parser.add_argument("--secure", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--ebs", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--console", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--mount", type=Path, default=Path("mnt"), help=argparse.SUPPRESS)
    how = parser.add_mutually_exclusive_group()
    how.add_argument("--detach", action="store_true", help=argparse.SUPPRESS)
    how.add_argument("--stop", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.help:
        print(f"{usage}\n\n{text}", end="")
        return 0
    mount = Path(os.path.abspath(arguments.mount))
    try:
        cluster = LocalCluster(arguments.dir, secure=arguments.secure)
        if arguments.secure and not cluster.secure:
            raise StartError(f"{cluster.directory} has a cluster without certificates: see --dir")
        if arguments.stop:
            if not cluster.directory.is_dir():
                print(f"Nothing was ever started in {cluster.directory}")
                return 0
            with cluster.lock():
                cluster.stop()
            print(f"Stopped. The data is in {cluster.directory}")
            return 0
        return run(cluster, mount, arguments.detach, arguments.ebs, arguments.console)
    except (StartError, OSError) as error:
        print(f"quickstart: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())

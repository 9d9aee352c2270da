"""The program `sheepfs-csi MOUNTPOINT`."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
from pathlib import Path
from typing import NoReturn

from sheepfs import __version__
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_vdi_name
from sheepfs.core.quoting import message
from sheepfs.monitoring.logs import add_log_options, fields, log_to_stderr
from sheepfs.runtime.service import add_cluster_options, add_version, notify, run_program

log = logging.getLogger(__name__)

DEFAULT_FOLDER = "kubernetes"
DEFAULT_KUBELET_DIR = Path("/var/lib/kubelet")
_EPILOG = """\
Run it as root on every host of Kubernetes, beside the mount. It registers itself with kubelet:

  systemctl enable --now sheepfs-csi
  kubectl apply -f /usr/share/sheepfs/kubernetes.yaml

Pods keep their volumes while it is stopped. See docs/guide/kubernetes.md.
"""


def build_parser() -> argparse.ArgumentParser:
    """Return the command line."""
    parser = argparse.ArgumentParser(
        prog="sheepfs-csi",
        description="Serve the disks of a sheepfs cluster to Kubernetes, as a CSI driver.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "mountpoint", metavar="MOUNTPOINT", type=Path, help="where the cluster is mounted"
    )
    add_cluster_options(parser)
    parser.add_argument(
        "--folder",
        metavar="NAME",
        default=DEFAULT_FOLDER,
        help=f"the volumes' folder in the mount, the same on all hosts (default {DEFAULT_FOLDER})",
    )
    parser.add_argument(
        "--kubelet-dir",
        metavar="DIR",
        type=Path,
        default=DEFAULT_KUBELET_DIR,
        help=f"kubelet's --root-dir, which gets the sockets (default {DEFAULT_KUBELET_DIR})",
    )
    add_log_options(parser)
    add_version(parser)
    return parser


def _serve(args: argparse.Namespace) -> None:
    # Imported late: --help needs none of it.
    from sheepfs.admin.base.mounts import check_mount, real_path
    from sheepfs_csi.backend import connect
    from sheepfs_csi.server import serving

    folder, mountpoint = args.folder.strip("/"), real_path(args.mountpoint)
    check_vdi_name(folder)
    check_mount(mountpoint)
    # Whoever reaches the sockets can mount any volume anywhere.
    os.umask(0o077)
    with (
        connect(args.etcd, args.cluster, args.identity, folder) as backend,
        serving(backend, mountpoint, args.kubelet_dir.absolute()) as endpoint,
    ):
        # Any thread may get the signal, which then does not wake this one.
        signals, wakeup = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: None)
        line = f"volumes in {mountpoint / folder} are served at {endpoint}"
        log.info("%s", line, extra=fields(event="started", version=__version__))
        notify(f"READY=1\nSTATUS={line}")
        log.info("got %s", signal.Signals(os.read(signals, 1)[0]).name)
        notify("STOPPING=1")


def main() -> int:
    """Run the service until a signal. Exit codes: 0 stopped, 1 failed, 2 wrong usage."""
    args = build_parser().parse_args()
    log_to_stderr(args.log_format, args.log_level)
    try:
        _serve(args)
    except (SheepError, OSError) as error:
        print(f"sheepfs-csi: {message(error)}", file=sys.stderr)
        return 2 if isinstance(error, UsageError) else 1
    except KeyboardInterrupt:
        return 130
    return 0


def run() -> NoReturn:
    """Console-script entry point."""
    run_program(main)


if __name__ == "__main__":
    run()

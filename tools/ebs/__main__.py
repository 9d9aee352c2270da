"""The program `sheepfs-ebs MOUNTPOINT`."""

from __future__ import annotations

import argparse
import logging
from pathlib import Path
from typing import NoReturn

import trio

from sheepfs import __version__
from sheepfs.core.errors import UsageError
from sheepfs.monitoring.http_service import (
    add_endpoint_options,
    find_endpoint,
    run_service,
    serve,
    stop_signals,
)
from sheepfs.monitoring.logs import add_log_options, fields
from sheepfs.runtime.service import (
    add_cluster_options,
    add_metrics_option,
    add_version,
    notify,
    run_program,
)
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

DEFAULT_LISTEN = "127.0.0.1:8773"
QMP_SOCKETS = Path("/run/sheepfs/qmp")
_EPILOG = """\
Volumes are the VDIs of the cluster, and files in MOUNTPOINT. Clients need an access key:

  sheepfs-ebs /mnt/vdis
  eval "$(sheepctl ebs key create ci --env)"
  aws ec2 create-volume --availability-zone us-east-1a --size 8

The service is stateless: run it on one host or on all.
See docs/reference/ebs.md for what it supports.
"""


def build_parser() -> argparse.ArgumentParser:
    """Return the command line."""
    parser = argparse.ArgumentParser(
        prog="sheepfs-ebs",
        description="Serve the API of Amazon EBS for the disks of a sheepfs cluster.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    where = parser.add_mutually_exclusive_group(required=True)
    where.add_argument(
        "mountpoint",
        metavar="MOUNTPOINT",
        type=Path,
        nargs="?",
        help="where the cluster is mounted",
    )
    where.add_argument(
        "--without-mount", action="store_true", help="attach nothing to the VMs of this host"
    )
    add_cluster_options(parser)
    add_endpoint_options(
        parser,
        DEFAULT_LISTEN,
        "whoever listens can read all but secrets, and repeat requests",
    )
    parser.add_argument(
        "--region",
        metavar="NAME",
        help="the cluster's region, set by the first service to start (default us-east-1)",
    )
    parser.add_argument(
        "--zones",
        metavar="NAME[,…]",
        help="availability zones (labels only), set like --region (default: the region + 'a')",
    )
    parser.add_argument(
        "--encrypted-disks",
        action="store_true",
        help="report volumes as encrypted, because all nodes' disks are; set like --region",
    )
    parser.add_argument(
        "--qmp-sockets",
        metavar="DIR",
        type=Path,
        default=QMP_SOCKETS,
        help="directory of this host's monitor sockets, as in QEMU's"
        f" -qmp unix:DIR/NAME.sock,server=on,wait=off (default {QMP_SOCKETS})",
    )
    parser.add_argument(
        "--libvirt",
        metavar="URI",
        default="",
        help="also serve libvirt's virtual machines, for example of qemu:///system",
    )
    add_metrics_option(parser)
    add_log_options(parser)
    add_version(parser)
    return parser


def _check(args: argparse.Namespace) -> None:
    """Check the endpoint, the region and zone names, and the mount. Raises UsageError."""
    from sheepfs.admin.base.mounts import check_mount
    from sheepfs.admin.platforms.ebs.settings import check_name

    find_endpoint(args)
    try:
        for name in (args.region or "x", *(args.zones or "x").split(",")):
            check_name(name)
    except ValueError as error:
        raise UsageError(f"invalid region or zone name: {error}") from error
    if args.mountpoint is not None:
        check_mount(args.mountpoint)


async def _main(args: argparse.Namespace) -> None:
    from ebs.access_keys import KeyRing
    from ebs.api import Api
    from ebs.http_server import application
    from ebs.resources import Service
    from sheepfs.admin.base.session import open_cluster
    from sheepfs.admin.platforms.ebs.settings import agree
    from sheepfs.admin.platforms.ebs.snapshot_upload import PROGRAM
    from sheepfs.monitoring.exporter import Exporter

    with plain_errors(), stop_signals(log) as stopped:
        async with open_cluster(args, PROGRAM) as me, trio.open_nursery() as nursery:
            settings = await agree(me.catalog, args.region, args.zones, args.encrypted_disks)
            keys = KeyRing(me.catalog)
            await nursery.start(keys.run)
            config = await me.catalog.config()
            service = Service(me, settings, args.mountpoint, args.qmp_sockets, args.libvirt, config)
            nursery.start_soon(service.hosts.run)
            nursery.start_soon(service.pending.run)
            nursery.start_soon(service.pulls.run)
            await nursery.start(service.turns.run)
            await service.hosts.here.ready()
            api = Api(service, keys)
            if args.metrics:
                await nursery.start(Exporter(api.metrics).run, args.metrics)

            async def serve_until_stopped(
                *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
            ) -> None:
                await serve(application(api), find_endpoint(args), stopped, task_status=task_status)
                nursery.cancel_scope.cancel()

            urls = await nursery.start(serve_until_stopped)
            line = f"volumes of cluster {args.cluster} are served at {' '.join(urls)}"
            log.info("%s", line, extra=fields(event="started", version=__version__))
            notify(f"READY=1\nSTATUS={line}")


def main() -> int:
    """Run the service until a signal. Exit codes: 0 stopped, 1 failed, 2 wrong usage."""
    return run_service(build_parser(), _main, check=_check, extra="ebs", modules=["botocore"])


def run() -> NoReturn:
    """Console-script entry point."""
    run_program(main)


if __name__ == "__main__":
    run()

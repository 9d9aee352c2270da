"""The program `sheepfs-storaged DATA_DIR`."""

from __future__ import annotations

import argparse
import errno
import logging
import os
import signal
import sys
from pathlib import Path
from typing import NoReturn

import trio

from sheepfs import __version__, kernels
from sheepfs.core.addresses import socket_address
from sheepfs.core.clustermap import DEVICE_CLASSES
from sheepfs.core.errors import DiskError, SheepError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.core.quoting import excerpt, message
from sheepfs.core.racks import check_rack
from sheepfs.monitoring.logs import add_log_options, fields, log_to_stderr
from sheepfs.net.transport import TCP
from sheepfs.runtime import poller
from sheepfs.runtime.garbage import start_collecting_garbage
from sheepfs.runtime.service import (
    Parser,
    add_cluster_options,
    add_metrics_option,
    add_version,
    added_in,
    argument_type,
    become_io_flusher,
    calm_garbage_collector,
    drop_resource_capability,
    find_cluster,
    find_identity,
    keep_freed_memory,
    log_unless_io_flusher,
    notify,
    raise_open_files,
    run_program,
    share_one_heap,
    trial_directory,
)
from sheepfs.runtime.storage_network import address_in, check_network
from sheepfs.runtime.tasks import plain_errors
from sheepfs.runtime.units import parse_count, parse_number, parse_size
from storaged.daemon import Daemon, Options
from storaged.membership.own_address import is_everywhere, join
from storaged.monitoring.standstill import Standstill
from storaged.store.ownership import explain_denial

log = logging.getLogger(__name__)

DEFAULT_LISTEN = "0.0.0.0:7000"
EXIT_DISK_FAILED = 3
"""systemd does not restart on this: a failed sync must not succeed on a retry (I5)."""

_EPILOG = """\
Start one daemon for each drive, with an empty directory and etcd's address: it joins the cluster by
itself and gets its share of the data. The first daemon makes the cluster. To leave for a while,
stop it with SIGTERM; what it missed is copied when it is back.

  sheepfs-storaged /srv/sheep/disk1 --etcd 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
  sheepfs-storaged /srv/sheep/disk2 --listen 0.0.0.0:7001 --rack rack2
"""


def _weight(text: str) -> float:
    """Parse a number of GiB, or a size with its unit."""
    has_unit = text.rstrip().endswith(tuple("KMGTPiBkmgtpb"))
    weight = parse_size(text, "weight") / (1 << 30) if has_unit else parse_number(text, "weight")
    if weight >= 1e9:
        raise UsageError(f"weight {excerpt(text)}: this is too large")
    return weight


def _advertised(text: str) -> str:
    address = text and socket_address(text, "address")
    if address.rpartition(":")[:2] == ("", ":") or address.endswith(":0"):
        raise UsageError(f"{excerpt(text)}: others need both the address and the port")
    return address


def _zone(text: str) -> str:
    # A line end from a settings file would silently make a zone of its own.
    if len(text) > 255 or not text.isprintable():
        raise UsageError(f"zone {excerpt(text)}: use up to 255 printable characters")
    return text


def build_parser() -> argparse.ArgumentParser:
    """Return the command line."""
    parser = Parser(
        prog="sheepfs-storaged",
        description="Keep copies of virtual disks in DATA_DIR and serve them to the cluster.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("data_dir", metavar="DATA_DIR", type=Path, help="directory on one drive")
    add_cluster_options(parser)
    parser.add_argument(
        "--listen",
        metavar="ADDR:PORT",
        type=argument_type(lambda text: socket_address(text, "address")),
        default=DEFAULT_LISTEN,
        help=f"address to listen on (default {DEFAULT_LISTEN}; port 0: any free one)",
    )
    parser.add_argument(
        "--advertise",
        metavar="ADDR:PORT",
        type=argument_type(_advertised),
        help="address for others (default: the listen address, or the one that routes to etcd)",
    )
    network = parser.add_argument(
        "--network",
        metavar="CIDR",
        type=argument_type(check_network),
        default=os.environ.get("SHEEPFS_NETWORK") or None,
        help="listen on this host's address in that network, unless --listen or --advertise names"
        " an address (default: SHEEPFS_NETWORK, or none)",
    )
    added_in(3, network)
    _add_placement_options(parser)
    add_metrics_option(parser)
    add_log_options(parser)
    add_version(parser)
    return parser


def _add_placement_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--zone",
        metavar="NAME",
        type=argument_type(_zone),
        help="failure domain; copies go to different zones (default: the host's name)",
    )
    rack = parser.add_argument(
        "--rack",
        metavar="NAME",
        type=argument_type(check_rack),
        default=os.environ.get("SHEEPFS_RACK") or None,
        help="copies spread over racks, then zones (default: SHEEPFS_RACK, or none)",
    )
    added_in(2, rack)
    parser.add_argument(
        "--weight",
        metavar="GIB",
        type=argument_type(_weight),
        help="share of data relative to other nodes (default: the drive's size in GiB)",
    )
    device_class = parser.add_argument(
        "--class",
        dest="device_class",
        choices=DEVICE_CLASSES,
        help="kind of drive (default: hdd if the kernel says that it rotates, else ssd)",
    )
    added_in(1, device_class)
    parser.add_argument(
        "--pgs",
        metavar="N",
        type=argument_type(lambda text: parse_count(text, "number", 1, 65536)),
        default=256,
        help="placement groups that a pool begins with, if this daemon creates the cluster;"
        " they split as it grows (default 256)",
    )


async def _main(daemon: Daemon, standstill: Standstill) -> None:
    start_collecting_garbage()
    with plain_errors(), trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                stopping = False
                async for number in signals:
                    if stopping:
                        log.warning("stopping at once")
                        nursery.cancel_scope.cancel()
                        return
                    log.info("got %s", signal.Signals(number).name)
                    notify("STOPPING=1")
                    stopping = True
                    daemon.stop()

            nursery.start_soon(stop_on_signal)
            # Start this first: even opening the data directory may hang.
            await nursery.start(standstill.run)
            await daemon.run(_ready)
            nursery.cancel_scope.cancel()


def _ready(line: str) -> None:
    log.info("%s", kernels.describe())
    log_unless_io_flusher()
    log.info("%s", line, extra=fields(event="started", version=__version__))
    calm_garbage_collector()
    keep_freed_memory()
    notify(f"READY=1\nSTATUS={line}")


def _listen_address(args: argparse.Namespace) -> str:
    """Return where to listen. Raises TerminalError: the storage network is not up yet."""
    if args.network and is_everywhere(args.listen) and not args.advertise:
        return join(address_in(args.network), args.listen.rpartition(":")[2])
    return str(args.listen)


def main() -> None:
    """Run the daemon until a signal or a disk error.

    Exit codes: 0 stopped cleanly, 1 it failed (the reason is on stderr), 2 bad usage, 3 the disk
    failed.
    """
    args = build_parser().parse_args()
    log_to_stderr(args.log_format, args.log_level)
    raise_open_files()
    try:
        etcd, cluster = find_cluster(args.etcd, args.cluster)
        check_cluster_name(cluster)
        TCP.use_identity(find_identity(args.identity))
        options = Options(
            args.data_dir, etcd, cluster, _listen_address(args), args.advertise, args.zone,
            args.weight, args.pgs, args.metrics, args.device_class, args.rack or "",
        )  # fmt: skip
        become_io_flusher()
        drop_resource_capability()
        if trial_directory():
            poller.run(Daemon(options).try_start)
        else:
            poller.run(_main, Daemon(options), Standstill(args.data_dir))
    except UsageError as error:
        print(f"sheepfs-storaged: {message(error)}", file=sys.stderr)
        raise SystemExit(2) from error
    except DiskError as error:
        # By its text, because the store passes its first error on as a message.
        if os.strerror(errno.EACCES) in str(error):
            print(f"sheepfs-storaged: {message(explain_denial(args.data_dir))}", file=sys.stderr)
            raise SystemExit(2) from error
        print(f"sheepfs-storaged: {message(error)}", file=sys.stderr)
        raise SystemExit(EXIT_DISK_FAILED) from error
    except (SheepError, OSError) as error:
        print(f"sheepfs-storaged: {message(error)}", file=sys.stderr)
        raise SystemExit(1) from error
    except KeyboardInterrupt:
        raise SystemExit(130) from None


def run() -> NoReturn:
    """Console-script entry point."""
    share_one_heap()
    run_program(main)


if __name__ == "__main__":
    run()

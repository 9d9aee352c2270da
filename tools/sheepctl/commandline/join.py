"""The command line of `sheepctl join`, and what `sheepctl cluster init` has in common with it."""

from __future__ import annotations

from argparse import SUPPRESS
from pathlib import Path

from sheepctl.commandline.command import Argument, Command, files, flag
from sheepfs.runtime.service import argument_type


@argument_type
def _rack(text: str) -> str:
    from sheepfs.core.racks import check_rack

    return check_rack(text)


@argument_type
def _network(text: str) -> str:
    from sheepfs.runtime.storage_network import check_network

    return check_network(text)


DRY_RUN = flag("--dry-run", "show the steps, and change nothing")
YES = flag("--yes", "do not ask before anything is erased or removed", generation=2)
ACCEPT_LOSS = flag("--accept-loss", "go on even if that gives up a last copy", generation=3)
_DRIVE = (
    Argument(
        "--drive",
        dest="disk",
        metavar="DEVICE|DIR",
        type=Path,
        completer=files,
        generation=2,
        help="where this host stores data: a drive, which is formatted if it is empty, or a"
        " directory (default: /var/lib/sheepfs/disk1, usually on the root file system);"
        " --disk is its former name",
    ),
    Argument("--disk", metavar="DEVICE|DIR", type=Path, completer=files, help=SUPPRESS),
)
HOST_SETTINGS = (
    Argument(
        "--mount",
        metavar="DIR",
        type=Path,
        default=Path("/mnt/vdis"),
        help="where disks are shown as files (default /mnt/vdis)",
    ),
    Argument(
        "--rack",
        metavar="NAME",
        type=_rack,
        generation=1,
        help="this host's rack: copies spread over racks, then hosts (default: none)",
    ),
    Argument(
        "--network",
        metavar="CIDR",
        type=_network,
        generation=2,
        help="a separate network for the disks' data, such as 10.1.0.0/24; tokens pass it on"
        " (default: the network over which this host reaches etcd)",
    ),
    DRY_RUN,
)
HOST = (*_DRIVE, *HOST_SETTINGS)

AREA = Command(
    "join",
    """
    Add this host to a cluster, with the line from cluster token.

      sheepctl join TOKEN --drive /dev/sdb

    `sheepctl cluster token`, on any host of the cluster, prints the whole
    command. This host gets a certificate, an etcd member if `cluster init` named
    it, a storage daemon and the mount. It also runs alerts and the scheduler if
    another host does. Each step is shown. After a failure, run the command again
    to resume.

    A reinstalled host names its old drive, and keeps the data on it. If a host
    that kept metadata has a new address, or is replaced by this one, give its
    old address:

      sheepctl join TOKEN --drive /dev/sdb --replaces 10.0.0.1

    Do the same to replace a healthy host, before `sheepctl leave` there.

    Two storage hosts need a third one with etcd alone, named at `cluster init`:

      sheepctl join TOKEN --witness
    """,
    Argument(
        "token",
        metavar="TOKEN",
        nargs="+",  # The shell splits one that mail has wrapped.
        help="or - for standard input: other users of this host can see command lines",
    ),
    Argument(
        "--replaces",
        metavar="ADDRESS",
        default="",
        help="take over the metadata from a host that is gone for good, or will be;"
        " or from this host's former address",
    ),
    flag("--witness", "run only etcd: no storage daemon, no mount"),
    *HOST,
    YES,
    asks_cluster=False,
    has_json=False,
)

"""The command line of `sheepctl top`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, flag, seconds

AREA = Command(
    "top",
    """
    Show requests, MB/s and latency of each node and disk.

      sheepctl top
      sheepctl top --interval 10
      sheepctl top --once --json

    A node's figures are what its daemon did. A write to three copies counts on
    three nodes. A disk's figures are what programs did through all mounts, with
    the latency that the mounts saw. Export and backup by sheepctl show only in
    the nodes' figures.
    """,
    Argument(
        "--interval",
        metavar="SECONDS",
        type=seconds(2.0),
        default=2.0,
        help="time between samples (default 2)",
    ),
    flag("--once", "print once and exit"),
)

"""The command line of `sheepctl events`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, flag

AREA = Command(
    "events",
    """
    Show what happened to the cluster.

      sheepctl events                  the last 24 hours
      sheepctl events --since 2h
      sheepctl events --follow         and what happens from now on

    Nodes and mounts report events: they start and stop, a node is voted out, a
    drive fails, hangs or fills up, recovery begins and ends, a disk stalls. The
    cluster keeps the last 1,000, and apart from them the last 1,000 changes:
    who deleted, resized or rolled back what. The programs' logs have more.
    """,
    Argument(
        "--since",
        metavar="TIME",
        default="1d",
        help="how far to look back: 30m, 2h, 7d, or a date (default 1d)",
    ),
    flag("--follow", "continue until Ctrl-C; with --json one line for each event"),
)

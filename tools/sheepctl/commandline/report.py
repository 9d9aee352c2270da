"""The command line of `sheepctl report`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, files, flag

AREA = Command(
    "report",
    """
    Gather status, versions, settings and logs for a bug report.

      sheepctl report                  writes sheepfs-report-HOST-TIME.txt
      sheepctl report --since 7d
      ssh host2 sheepctl report - > host2.txt

    Run it as root on each affected host, since it has only this host's logs.
    It also works while the cluster is down, and says which parts are missing.

    Keys, passwords and the data of disks are left out. The names and addresses
    of hosts, disks and users are not, so read the file before you send it.
    """,
    Argument(
        "file",
        metavar="FILE",
        nargs="?",
        help="where to write it; - is standard output",
        completer=files,
    ),
    Argument(
        "--since",
        metavar="TIME",
        default="2d",
        help="how far logs, events and history go back: 2h, 7d, or a date (default 2d)",
    ),
    Argument(
        "--lines",
        metavar="N",
        type=int,
        default=10_000,
        help="keep the newest N entries of each log (default 10000)",
    ),
    Argument(
        "--log",
        metavar="FILE",
        action="append",
        default=[],
        help="add a log file, such as QEMU's; may be repeated",
        completer=files,
    ),
    flag("--force", "replace FILE if it exists"),
    finds_cluster_itself=True,
)

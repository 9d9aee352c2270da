"""The command line of `sheepctl scrub`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, flag

AREA = Area(
    "scrub",
    "the background check of all copies",
    Command(
        "status",
        """
        Show what scrubbing has found.

          sheepctl scrub status

        A deep pass reads every byte of a node's copies. A light pass compares
        copies with each other. A bad copy is repaired from a good one. If
        that was impossible, it is listed with the disks that use it, and the
        exit code is 1.
        """,
    ),
    Command(
        "start",
        """
        Start scrubbing now.

          sheepctl scrub start
          sheepctl scrub start --deep
          sheepctl scrub start --node 3 --light

        Starts both passes, or one of them. They obey the rate limit,
        and yield to clients. See the progress with: sheepctl scrub status
        """,
        Argument("--node", metavar="N", type=int, help="only on this node (default: on all)"),
        flag("--deep", "only read every byte"),
        flag("--light", "only compare copies"),
    ),
    Command(
        "pause",
        """
        Pause scrubbing on all nodes.

          sheepctl scrub pause

        A running pass stays where it is until: sheepctl scrub resume
        """,
    ),
    Command(
        "resume",
        """
        Resume scrubbing on all nodes.

          sheepctl scrub resume
        """,
    ),
    Command(
        "set",
        """
        Set how fast and how often nodes scrub.

          sheepctl scrub set                      show the settings
          sheepctl scrub set --rate 50M
          sheepctl scrub set --rate auto          as fast as the intervals need
          sheepctl scrub set --deep-days 7 --light-days 0.5
        """,
        Argument("--rate", metavar="SIZE", help="each node reads at most this per second (auto)"),
        Argument("--deep-days", metavar="DAYS", help="days between deep passes (14)"),
        Argument("--light-days", metavar="DAYS", help="days between light passes (1)"),
    ),
)

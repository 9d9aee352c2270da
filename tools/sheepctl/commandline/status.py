"""The command line of `sheepctl status`."""

from __future__ import annotations

from sheepctl.commandline.command import WATCH, Command

AREA = Command(
    "status",
    """
    Show the cluster's health, like sheepctl cluster status.

      sheepctl status
    """,
    WATCH,
)

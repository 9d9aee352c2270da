"""The command line of `sheepctl drive`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Command

AREA = Area(
    "drive",
    "the drives that store the data",
    Command(
        "list",
        """
        List the drives of all hosts.

          sheepctl drive list

        Shows each drive's state, device, model and serial number, also if its node
        is down, and says how to replace a drive that has failed. A device's name
        may change at a boot, so go by the serial number before you pull a drive.
        """,
    ),
)

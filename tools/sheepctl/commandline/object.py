"""The command line of `sheepctl object`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, vdi_or_snapshot

AREA = Area(
    "object",
    "pieces of 4 MiB that disks are made of",
    Command(
        "locate",
        """
        Show where a byte of a disk or snapshot is stored.

          sheepctl object locate vm1 0
          sheepctl object locate vm1@daily 1.5G

        Shows the object that holds the byte, its placement group, its nodes,
        and which version each node has. A hole has no object. If the disk is in
        use, you see its state at the last flush.
        """,
        vdi_or_snapshot(),
        Argument("offset", metavar="OFFSET", help="in bytes, or like 4M"),
    ),
)

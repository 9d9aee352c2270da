"""The command line of `sheepctl quota`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, flag

FOLDER = Argument(
    "folder",
    metavar="FOLDER",
    help="its name within the mount; / for all disks",
    completer=existing("quota list --names"),
)

AREA = Area(
    "quota",
    "limits on the disks and snapshots in a folder",
    Command(
        "set",
        """
        Limit the summed size of a folder's disks, or their number of snapshots.

          sheepctl quota set team --size 2T --snapshots 500
          sheepctl quota set team --snapshots unlimited

        Subfolders count too. A disk counts with its whole size, however little
        data it has. Writes within a disk's size are never refused.

        A limit that you leave out stays as it is, and 0 allows nothing new.
        A missing folder is created.
        """,
        FOLDER,
        Argument("--size", metavar="SIZE", help="such as 500G, or unlimited"),
        Argument("--snapshots", metavar="N", help="of all its disks together, or unlimited"),
    ),
    Command(
        "list",
        """
        List the quotas, and how much of each is used.

          sheepctl quota list
        """,
        flag("--names", "only the folders, one a line"),
    ),
    Command(
        "remove",
        """
        Remove a folder's quota.

          sheepctl quota remove team

        The folder and its disks stay. Quotas of the folders above it still apply.
        """,
        FOLDER,
    ),
)

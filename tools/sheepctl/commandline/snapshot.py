"""The command line of `sheepctl snapshot`."""

from __future__ import annotations

from sheepctl.commandline.command import VDIS, Area, Argument, Command, flag, snapshot
from sheepctl.commandline.vdi import HAVING, MISSING_OK, NAMING, ROLLING_BACK, TAKING

ONE_VDI = Argument("vdi", metavar="VDI", nargs="?", help="only of this disk", completer=VDIS)

AREA = Area(
    "snapshot",
    "list, delete and protect snapshots; vdi snapshot takes one",
    Command(
        "create",
        """
        Take snapshots, like sheepctl vdi snapshot.

          sheepctl snapshot create vm1@daily
          sheepctl snapshot create db@daily db-log@daily    as of the same moment
        """,
        *TAKING,
    ),
    Command(
        "rollback",
        """
        Roll a disk back, like sheepctl vdi rollback.

          sheepctl snapshot rollback vm1@daily
        """,
        *ROLLING_BACK,
    ),
    Command(
        "list",
        """
        List snapshots.

          sheepctl snapshot list
          sheepctl snapshot list vm1      also if vm1 is deleted
          sheepctl snapshot list vm1 --space

        EXCLUSIVE is the data that no other snapshot, disk or item in the trash
        reads, in each copy. Deleting several can free more than their sum.
        """,
        ONE_VDI,
        flag("--names", "only the names, one a line"),
        flag("--space", "measure what deleting each one would free", generation=2),
        HAVING,
        *NAMING,
    ),
    Command(
        "tree",
        """
        Show which snapshot, disk or clone was made from which.

          sheepctl snapshot tree
          sheepctl snapshot tree vm1

        A disk appears below its newest snapshot, or below the one that it was
        rolled back to or cloned from. Disks without snapshots are left out.
        """,
        ONE_VDI,
        *NAMING,
    ),
    Command(
        "info",
        """
        Show details of one snapshot.

          sheepctl snapshot info vm1@daily
        """,
        snapshot(),
        *NAMING,
    ),
    Command(
        "delete",
        """
        Delete snapshots.

          sheepctl snapshot delete vm1@monday vm1@tuesday
          sheepctl snapshot delete vm1@daily --now

        They stay in the trash for an hour: sheepctl trash restore brings them
        back. Disks, clones and other snapshots lose nothing. Protected snapshots
        are refused. A snapshot that a program has open stays in the trash until it
        is closed, also with --now.
        """,
        snapshot(nargs="+"),
        flag("--now", "delete for good, not into the trash"),
        MISSING_OK,
        *NAMING,
    ),
    Command(
        "rename",
        """
        Give a snapshot another tag.

          sheepctl snapshot rename vm1@daily monday
        """,
        snapshot(),
        Argument("new", metavar="NEWTAG", help="or VDI@NEWTAG"),
        *NAMING,
    ),
    Command(
        "protect",
        """
        Protect snapshots from deletion.

          sheepctl snapshot protect vm1@release               until unprotect
          sheepctl snapshot protect vm1@daily --for 30d       ... or for 30 days
          sheepctl snapshot protect vm1@daily --for 30d --final

        With --final the protection can only be extended: sheepctl, mounts and the
        EBS API cannot end it early. Writing directly to etcd still can.
        """,
        snapshot(nargs="+"),
        Argument(
            "--for",
            "--until",
            metavar="TIME",
            dest="lasts",
            help="a duration like 30d, or a date like 2031-01-31",
        ),
        flag("--final", "the protection cannot be ended early"),
        *NAMING,
    ),
    Command(
        "unprotect",
        """
        Remove the protection of snapshots, unless it is final.

          sheepctl snapshot unprotect vm1@release
        """,
        snapshot(nargs="+"),
        *NAMING,
    ),
)

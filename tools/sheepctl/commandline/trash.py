"""The command line of `sheepctl trash`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, flag

IDS = existing("trash list --ids")

AREA = Area(
    "trash",
    "deleted disks and snapshots that can be restored",
    Command(
        "list",
        """
        List what is in the trash.

          sheepctl trash list

        An item deleted while open is shown as in use. Its hour in the trash starts
        when the last program closes it. Restoring gives it its name back.
        """,
        flag("--ids", "only the ids, one a line"),
    ),
    Command(
        "restore",
        """
        Restore a disk or a snapshot, or undo a rollback.

          sheepctl trash restore vm1
          sheepctl trash restore 17 --name vm1-old
          sheepctl trash restore 18 --name vm1@older     a snapshot

        Choose another name if the old one is taken. A snapshot comes back even
        if its disk is gone. You can read, clone and delete it.

        VDI@before-rollback-ID goes back into its disk, whose contents go into the
        trash in turn. With --name VDI@TAG it becomes a snapshot instead.
        before-rollback-ID, of a crashed disk, is resynced first; with --name it
        becomes a disk.
        """,
        Argument("id", metavar="ID", help="id or name in `sheepctl trash list`", completer=IDS),
        Argument("--name", metavar="NAME", help="the new name"),
        flag("--exact", "the new name is exact: never add .raw", generation=1),
    ),
    Command(
        "purge",
        """
        Permanently delete items in the trash.

          sheepctl trash purge 17 18
          sheepctl trash purge --all

        Space that nothing else uses is freed shortly afterwards. An item that a
        program has open on any host stays.
        """,
        Argument(
            "id",
            metavar="ID",
            nargs="*",
            help="ids or names in `sheepctl trash list`",
            completer=IDS,
        ),
        flag("--all", "all of it"),
    ),
)

"""The command line of `sheepctl inspect`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, files, flag

AREA = Command(
    "inspect",
    """
    Inspect the data directory of a stopped storage daemon.

      sheepctl inspect /srv/sheep/disk1
      sheepctl inspect /srv/sheep/disk1 --verify        check every block
      sheepctl inspect /srv/sheep/disk1 --list | less   every object
      sheepctl inspect /srv/sheep/disk1 --object 0000020b0000000c
      sheepctl inspect /srv/sheep/disk1 --dump 0000020b0000000c --out object.bin

    Shows whose directory it is, how the daemon stopped, and what each layer
    holds. It changes nothing and needs no etcd. Exits with 1 if something is
    damaged. A directory that a daemon has open is refused.
    """,
    Argument("directory", metavar="DATA_DIR", completer=files),
    flag("--verify", "check every block of every object against its checksum"),
    flag("--list", "one line for each object, in order"),
    Argument("--object", metavar="OID", help="details of one object (16 hex digits)"),
    Argument("--dump", metavar="OID", help="write the 4 MiB of one object"),
    Argument(
        "--out",
        metavar="FILE",
        default="-",
        help="where --dump writes (default -: stdout)",
        completer=files,
    ),
    flag("--force", "replace FILE if it exists"),
    asks_cluster=False,
)

"""The command line of `sheepctl cold`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, flag

POOLS = existing("cold list --names")
AFTER = Argument(
    "--after", metavar="TIME", help="pack data that has not changed for this long (at first: 1d)"
)

AREA = Area(
    "cold",
    "pools that compress and erasure-code data that no longer changes",
    Command(
        "create",
        """
        Create a cold pool.

          sheepctl cold create archive             survives the loss of two hosts
          sheepctl cold create archive --code 4+2 --class hdd
          sheepctl cold create archive --default --after 7d

        A code k+m splits data into k shards and adds m for parity, each on
        another node, at most m on one host. Without --code it is 1+2 (three
        compressed copies), from five hosts 2+2, and from seven 4+2.

        It asks first if the choice is weak. A pool cannot be
        changed. Choose its disks with: sheepctl vdi cold
        """,
        Argument("name", metavar="NAME"),
        Argument("--code", metavar="K+M", help="1 to 8 data shards, and 1 to 3 for parity"),
        Argument(
            "--class",
            dest="device_class",
            metavar="CLASS",
            default="any",
            help="only on ssd or on hdd nodes (default: any)",
        ),
        flag("--no-compress", "do not compress, as for guests that encrypt their disks"),
        flag("--default", "use it for all disks that have no policy of their own"),
        AFTER,
        flag("--yes", "do not ask"),
    ),
    Command(
        "delete",
        """
        Delete a cold pool that is not used.

          sheepctl cold delete archive

        It never deletes data: it is refused while the pool holds any, is the
        default, or is named by a disk's policy. Empty it first, for each disk
        with: sheepctl vdi cold VDI none
        """,
        Argument("name", metavar="NAME", completer=POOLS),
        flag("--yes", "accepted for scripts; it never asks"),
    ),
    Command(
        "list",
        """
        List the cold pools, and say what packing waits for.

          sheepctl cold list

        DATA is what a pool's packs hold, and STORED what they take on all
        nodes. SURVIVES counts the nodes that are up now. Exits with 1 if packs
        are lost.
        """,
        flag("--names", "only the names, one a line"),
    ),
    Command(
        "default",
        """
        Set the pool for disks that have no policy of their own.

          sheepctl cold default                    show it
          sheepctl cold default archive --after 7d
          sheepctl cold default none

        With none, nothing more is packed, and what is packed stays so.
        """,
        Argument("pool", metavar="POOL", nargs="?", help="or 'none'", completer=POOLS),
        AFTER,
    ),
    Command(
        "pause",
        """
        Pause packing and unpacking on all nodes.

          sheepctl cold pause

        Cold data is still read and rebuilt, and unused packs are removed.
        """,
    ),
    Command(
        "resume",
        """
        Resume packing and unpacking on all nodes.

          sheepctl cold resume
        """,
    ),
)

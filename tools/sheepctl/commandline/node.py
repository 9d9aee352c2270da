"""The command line of `sheepctl node`."""

from __future__ import annotations

from sheepctl.commandline.command import NODES, WATCH, Area, Argument, Command, duration_in, flag
from sheepctl.commandline.join import YES

NODE = Argument("node", metavar="NODE", help="its number in `sheepctl node list`", completer=NODES)
SEVERAL = Argument(
    "node", metavar="NODE", nargs="+", help="numbers in `sheepctl node list`", completer=NODES
)

AREA = Area(
    "node",
    "the storage daemons, one for each drive",
    Command(
        "list",
        """
        List all nodes.

          sheepctl node list
          sheepctl node list --watch
        """,
        flag("--ids", "only the numbers, one a line"),
        WATCH,
    ),
    Command(
        "info",
        """
        Show details of one node.

          sheepctl node info 4

        Shows what it holds, what depends on it, and whether you can remove it.
        """,
        NODE,
    ),
    Command(
        "ok-to-stop",
        """
        Check whether nodes may be stopped now.

          sheepctl node ok-to-stop 2
          sheepctl node ok-to-stop 3 4           both at once, e.g. on one host
          sheepctl node ok-to-stop 2 --wait && ssh host2 reboot

        Exits with 1 if a disk would stall without them. With --wait it first waits
        for any resync that would prevent that.

        This checks only data. A majority of etcd members must keep running, too.
        """,
        SEVERAL,
        flag("--wait", "wait until they may be stopped"),
    ),
    Command(
        "drain",
        """
        Move all data of nodes to other nodes.

          sheepctl node drain 4             progress: sheepctl node info 4
          sheepctl node drain 4 5 --wait    return when both are empty
          sheepctl node drain 4 --undo      give it data again

        A few placement groups move at a time. Each keeps all its copies. The
        nodes serve their data until they are empty, and get no new data. A node
        that is down can be drained, too: others get its share at once.

        With --wait, Ctrl-C ends the waiting, not the draining. Exits with 1 if
        the data has nowhere to go.
        """,
        SEVERAL,
        flag("--undo", "stop draining; the nodes get their share of data again"),
        flag("--wait", "return when the nodes are empty"),
    ),
    Command(
        "remove",
        """
        Remove nodes for good; drive remove also unmounts the drive.

          sheepctl node remove 4 --drain    empty it, wait, remove it
          sheepctl node remove 4            if it is empty, or down and not needed

        Refused while a node has data that others lack. A node that is up must be
        empty; --drain empties it. A node that is down can be removed if others have
        all its data. The daemon of a removed node exits. With an empty data
        directory it can join again, as a new node. The command asks only if the
        cluster would no longer survive the loss of some host.
        """,
        SEVERAL,
        flag("--drain", "move the data away first, and wait for that"),
        flag("--accept-loss", "even if it may have the last good copy of some data"),
        flag("--dry-run", "show the steps, and change nothing", generation=2),
        YES,
    ),
    Command(
        "weight",
        """
        Set the share of data that a node gets.

          sheepctl node weight 4 2000
          sheepctl node weight 4 auto       by the size of its drive again

        The default is the size of its drive in GiB, or what its daemon was
        started with. With 0 the node gets no data, and its data moves away.
        """,
        NODE,
        Argument("weight", metavar="WEIGHT|auto", help="relative to other nodes"),
    ),
    Command(
        "rack",
        """
        Set the rack of nodes, and of the others in their zones.

          sheepctl node rack 1 4 7 rack1
          sheepctl node rack 7 auto        as its daemon says again

        Copies and shards spread over racks, then over zones, which are hosts by
        default. Data moves as in any rebalancing; no daemon has to restart.
        """,
        SEVERAL,
        Argument("rack", metavar="RACK|auto"),
        module="node_rack",
    ),
    Command(
        "class",
        """
        Set whether a node counts as an SSD or a hard drive.

          sheepctl node class 7 hdd
          sheepctl node class 7 auto        as its daemon says again

        The default is what the kernel says of its drive, or what its daemon was
        started with. Virtual drives often claim to be HDDs. The class matters
        only to pools that ask for one: see sheepctl cluster hot-class. Refused if
        such a pool would be left with too few nodes.
        """,
        NODE,
        Argument("device_class", choices=("ssd", "hdd", "auto")),
    ),
    Command(
        "flapping",
        """
        Set when a flapping, slow or hung node is taken out.

          sheepctl node flapping                 show the limits
          sheepctl node flapping --returns 5 --longest 60
          sheepctl node flapping --longest 0     let every node back at once
          sheepctl node flapping --disk 30       for slow network drives
          sheepctl node flapping --slow 500      for drives of unequal speed

        A node flaps if it keeps rejoining and never stays for 5 minutes. After a few
        returns it must wait: 5 s, then 10 s, and so on. A node whose drive hangs is
        out until the drive works again. So is a sick one: a mount cannot reach it, or
        its drive or link takes --slow more than five times as long as its peers'.
        Once a pool has a device class, drives are compared only within a class.
        """,
        Argument(
            "--returns",
            metavar="N",
            type=int,
            help="how often a node may rejoin before it has to wait (default 3)",
        ),
        Argument(
            "--longest",
            metavar="SECONDS",
            type=duration_in("s"),
            help="the longest wait (default 300)",
        ),
        Argument(
            "--disk",
            metavar="SECONDS",
            type=duration_in("s"),
            help="a drive counts as hung after this long without progress (default 5)",
        ),
        Argument(
            "--slow",
            metavar="MILLISECONDS",
            type=duration_in("ms"),
            help="how much slower a node may be; 0: never take a sick node out (default 50)",
        ),
        aliases=("patience",),
    ),
    Command(
        "quarantine",
        """
        Show what nodes have in quarantine, or set how long it stays.

          sheepctl node quarantine
          sheepctl node quarantine --keep 7d
          sheepctl node quarantine --keep 0

        A node that was away may have objects that no other node has. It quarantines
        them. They are deleted after the --keep time, once no map names them or every
        member of their group has a version at least as new. An object that may be
        the only copy is kept. Shards of unused packs count as objects here; they go
        early if the drive is over 80 percent full.
        """,
        Argument("--keep", metavar="TIME", help="keep it at least this long (default 1h)"),
    ),
)

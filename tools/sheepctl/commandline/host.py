"""The command line of `sheepctl host`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, flag

HOST = Argument(
    "host",
    metavar="HOST",
    completer=existing("host list --names"),
    help="its name or address in `sheepctl host list`",
)
WAIT = flag("--wait", "wait until other hosts have the data, too")

AREA = Area(
    "host",
    "hosts and what runs on them",
    Command(
        "list",
        """
        List all hosts.

          sheepctl host list

        Shows each host's storage daemons, whether it keeps metadata (runs etcd), and
        how many disks are open there.
        """,
        flag("--names", "only the names, one a line"),
    ),
    Command(
        "ok-to-stop",
        """
        Check whether a host may be switched off now.

          sheepctl host ok-to-stop host2
          sheepctl host ok-to-stop host2 --wait && ssh host2 reboot

        Exits with 1 if disks on other hosts would stall, etcd would lose its quorum,
        or programs have disks open there. With --wait it first waits for any resync
        that would keep disks from stalling.
        """,
        HOST,
        WAIT,
    ),
    Command(
        "maintenance",
        """
        Announce that a host will be switched off for a while.

          sheepctl host maintenance host2 --wait && ssh host2 poweroff
          sheepctl host maintenance host2 --for 2d     waiting for a spare part

        Normally a node is given up after 10 minutes down, and its data is copied to
        others. In maintenance the cluster waits for it instead, until the host is
        back or you use --end. Exits with 1 if the host may not be switched off yet,
        and says why, like `sheepctl host ok-to-stop`.
        """,
        HOST,
        Argument("--for", dest="length", metavar="TIME", default="2h", help="like 30m, 2h, 1d"),
        WAIT,
        flag("--end", "end the maintenance: the host stays on, or will not return"),
    ),
    Command(
        "upkeep",
        """
        Run the periodic tasks that keep this host in the cluster.

          sheepctl host upkeep

        Renews its certificate when a third of its year is left. Updates
        /etc/default/sheepfs if etcd has moved to another host. Does this host's part
        of `sheepctl identity rotate`, which restarts the local etcd. Hosts that
        joined run this daily (sheepfs-upkeep.timer).
        """,
        flag("--renew", "renew the certificate now"),
    ),
)

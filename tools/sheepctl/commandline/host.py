"""The command line of `sheepctl host`."""

from __future__ import annotations

from pathlib import Path

from sheepctl.commandline.command import Area, Argument, Command, existing, files, flag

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
        how many disks are open there. Its state is up, degraded (some part has a
        problem), down (nothing there answers) or maintenance.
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
        "add-disk",
        """
        Add a disk of this host to the cluster.

          sheepctl host add-disk /dev/sdc

        The disk is formatted and mounted at /var/lib/sheepfs/disk2 (disk3, and so
        on). It gets a storage daemon of its own, on the next free port from 7001,
        and then its share of the data. After a failure, run the command again to
        resume.
        """,
        Argument("disk", metavar="DEVICE|DIR", type=Path, completer=files, help="it must be empty"),
        flag("--dry-run", "show the steps, and change nothing"),
        has_json=False,
    ),
    Command(
        "check-settings",
        """
        Check this host's settings before you restart a service.

          sheepctl host check-settings

        Reads /etc/default/sheepfs and the file of each storage daemon. Exits with 1
        if a name is misspelt, or a value or an option is not valid. It does not
        contact the cluster.
        """,
        module="host_settings",
        asks_cluster=False,
    ),
    Command(
        "await-locks",
        """
        Wait until the locks of a mount that lost power have ended.

          sheepctl host await-locks /mnt/vdis

        The mount's service runs this at boot, before guests start: their disks
        would be busy for some seconds. Exits with 1 after a minute.
        """,
        Argument("mount", metavar="MOUNTPOINT", type=Path, completer=files),
        module="host_locks",
    ),
    Command(
        "linger",
        """
        Wait until no disk in use needs this host.

          sheepctl host linger --for 10m

        Each host runs this when it shuts down (sheepfs-linger.service), after its
        own guests have stopped and before its storage daemons and etcd do. It ends
        at once if the other hosts can go on alone; those that shut down too do not
        count. Exits with 1 if the time is over, or etcd does not answer for 30 s.
        """,
        Argument(
            "--for", dest="length", metavar="TIME", default="5m", help="default 5m; up to 15m"
        ),
        module="host_linger",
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

"""The command line of `sheepctl host`."""

from __future__ import annotations

from pathlib import Path

from sheepctl.commandline.command import Area, Argument, Command, existing, files, flag, seconds
from sheepctl.commandline.join import ACCEPT_LOSS, DRY_RUN, YES

HOST = Argument(
    "host",
    metavar="HOST",
    completer=existing("host list --names"),
    help="its name or address in `sheepctl host list`",
)
WAIT = flag("--wait", "if other hosts are still catching up on its data, wait for that")

AREA = Area(
    "host",
    "list hosts, upgrade or reboot one, or remove a dead one",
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
        Prepare to reboot a host, or to switch it off for a while.

          sheepctl host maintenance host2 --wait && ssh host2 poweroff
          sheepctl host maintenance host2 --for 2d     waiting for a spare part

        Move the host's VMs away first.

        Normally a node is given up after 10 minutes down, and its data is copied to
        hosts that have no copy of it, if there are any. In maintenance the cluster
        waits for it instead, until the host is back or you use --end.

        If the host may not be switched off yet, the command says why, like `sheepctl
        host ok-to-stop`, and exits with 1. It then changes nothing, unless the
        host's nodes are down already.
        """,
        HOST,
        Argument(
            "--for",
            dest="length",
            metavar="TIME",
            default="2h",
            help="how long the cluster waits for the host, like 30m or 1d (default 2h)",
        ),
        WAIT,
        flag("--end", "end the maintenance: the host stays on, or will not return"),
    ),
    Command(
        "restart",
        """
        Restart this host's programs after an upgrade.

          apt-get install sheepfs
          sheepctl host restart

        A program is outdated if sheepfs or a library was updated after its start.
        The command waits for this host's turn, and checks that the new storage
        daemons and mounts can start. It then restarts etcd, the storage daemons, the
        mounts and the other services, and waits after each step until the cluster
        has recovered. VMs keep running, and the host is not rebooted.

        You can start it on all hosts at once. The last host finishes the upgrade.
        If the cluster does not recover, it exits with 1, and so do the hosts that
        wait. Mend the cause, and run it again on the host that failed. It also
        fails if an enabled service of sheepfs does not run.
        """,
        flag("--all", "also restart the programs that are not outdated", generation=5),
        flag("--dry-run", "only list what would be restarted", generation=5),
        Argument(
            "--timeout",
            metavar="TIME",
            type=seconds(10),
            default="30m",
            help="give up if one wait takes longer (default 30m)",
            generation=5,
        ),
        module="host_restart",
    ),
    Command(
        "remove",
        """
        Remove a dead host from the cluster for good.

          sheepctl host remove host1

        Run this on a host that survives. It unlocks the dead host's disks, revokes
        its certificate, and removes its nodes and its member of etcd. Then it prints
        the line with which a new host takes its place.

        It refuses if the host still runs (see `sheepctl leave`), or has data that no
        other host has. It asks before it changes anything. After a failure, run it
        again to resume.
        """,
        HOST,
        DRY_RUN,
        YES,
        ACCEPT_LOSS,
        module="host_remove",
        has_json=False,
    ),
    Command(
        "reset",
        """
        Erase all of sheepfs's data and keys on this host.

          sheepctl host reset

        Stops the services, deletes the nodes' files, unmounts the drives, and deletes
        etcd's data and the host's certificate. Other files on the drives stay.
        Afterwards you can start over, or uninstall.

        No data is moved. If the cluster is to go on, run `sheepctl leave` first. The
        command lists what it erases, and asks. It refuses to erase what may be a
        last copy: to end a cluster, stop its VMs and reset each host with
        --accept-loss. After a failure, run it again to resume.
        """,
        DRY_RUN,
        YES,
        ACCEPT_LOSS,
        module="host_reset",
        asks_cluster=False,
        has_json=False,
    ),
    Command(
        "dismiss",
        """
        Drop the reminders of a host's unfinished commands.

          sheepctl host dismiss host2

        Health reports a restart, a change of drives or an upkeep that has failed or
        was abandoned, until the same command succeeds. Use this only if that command
        cannot run again, as on a host that was renamed. It repairs nothing, and lets
        other hosts go on with their restarts.
        """,
        HOST,
        module="host_dismiss",
    ),
    Command(
        "add-disk",
        """
        Add a drive of this host, like `sheepctl drive add`.

          sheepctl host add-disk /dev/sdc
        """,
        Argument("disk", metavar="DEVICE|DIR", type=Path, completer=files, help="the drive to add"),
        DRY_RUN,
        YES,
        has_json=False,
    ),
    Command(
        "check-settings",
        """
        Check this host's settings before you restart a service.

          sheepctl host check-settings

        Reads /etc/default/sheepfs and the file of each storage daemon and mount.
        Exits with 1 if a name is misspelt, or a value or an option is not valid. It
        does not contact the cluster.
        """,
        module="host_settings",
        asks_cluster=False,
    ),
    Command(
        "await-locks",
        """
        Wait until guests can use the disks of a new mount.

          sheepctl host await-locks /mnt/vdis

        The mount's service runs this at boot, before guests start. It waits until
        the locks of a mount that lost power have ended, and until all placement
        groups serve. It also ends the alarm about the former mount.

        Exits with 1 if it gives up: after a minute for locks, after 5 minutes for
        absent nodes (30 s if some pool works without them), and after 10 minutes
        for groups that are resuming.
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
        of `sheepctl identity rotate`, which restarts the local etcd. Lets the
        current cluster key open this host's encrypted drives. Checks that the next
        boot unlocks them, and mends their key files and lines in /etc/crypttab.

        Each chore is tried, also if another fails. The command then fails, and health
        says so until a later run succeeds. Hosts that joined run this daily
        (sheepfs-upkeep.timer).
        """,
        flag("--renew", "renew the certificate now"),
    ),
)

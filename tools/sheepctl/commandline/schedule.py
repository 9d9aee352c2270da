"""The command line of `sheepctl schedule`."""

from __future__ import annotations

from sheepctl.commandline.command import (
    VDIS,
    Area,
    Argument,
    Command,
    duration_in,
    existing,
    files,
    flag,
)
from sheepfs.core.addresses import socket_address
from sheepfs.runtime.service import argument_type

NAME = Argument("name", metavar="NAME", completer=existing("schedule list --names"))
KEEP = {
    "last": "keep the last N",
    "hourly": "keep the newest of each of the last N hours that have one",
    "daily": "... of N days",
    "weekly": "... of N weeks",
    "monthly": "... of N months",
    "yearly": "... of N years",
}

AREA = Area(
    "schedule",
    "scheduled snapshots and backups, and standby clusters",
    Command(
        "add",
        """
        Add a schedule of snapshots or backups, or a standby.

          sheepctl schedule add often vm1 vm2 --every 15m --keep-last 8
          sheepctl schedule add nightly 'images/*' --at 02:00 --keep-daily 7 --backup offsite
          sheepctl schedule add weekly '*' --at 03:00 --on sun --freeze
          sheepctl schedule add dr '*' --every 5m --standby offsite

        Quote the patterns; each run matches them anew. '*' covers all disks, also
        those in folders. The --keep options apply to this schedule's snapshots and
        backups only; without any, it keeps all.

        Schedules run once you enable the service sheepfs-scheduler on each host.
        """,
        Argument("name", metavar="NAME"),
        Argument("patterns", metavar="PATTERN", nargs="+", help="names of disks", completer=VDIS),
        Argument("--at", metavar="HH:MM[,…]", action="append", help="times of day"),
        Argument("--on", metavar="DAYS", action="append", help="with --at: sun, mon,thu, mon-fri"),
        Argument("--every", metavar="TIME", help="an interval, like 15m or 6h"),
        Argument("--time-zone", metavar="ZONE", help="like Europe/Berlin (default: this host's)"),
        flag("--freeze", "have the guest agents freeze their file systems"),
        *(
            Argument(f"--keep-{rule}", metavar="N", type=int, default=0, help=text)
            for rule, text in KEEP.items()
        ),
        Argument(
            "--keep-snapshots",
            metavar="N",
            type=int,
            help="with --backup: keep only the last N snapshots; the rules above are for backups",
            generation=5,
        ),
        Argument(
            "--backup",
            metavar="TARGET",
            default="",
            help="also back the snapshots up, to a target from `backup target add`",
        ),
        Argument(
            "--verify-every",
            metavar="TIME",
            type=duration_in("s"),
            help="verify all its backups within this time, a part in each run (default 30d; 0:"
            " never)",
        ),
        Argument("--standby", metavar="TARGET", default="", help="apply another site's backups"),
        Argument(
            "--max-lag",
            metavar="TIME",
            help="report a disk whose last good backup is older than this"
            " (default: once a backup is late; on a standby 26h)",
        ),
        flag("--replace", "change the schedule of that name, if there is one"),
    ),
    Command(
        "list",
        """
        List the schedules, with their next run, last outcome and problems.

          sheepctl schedule list
        """,
        flag("--names", "only the names, one a line"),
    ),
    Command(
        "run",
        """
        Run a schedule now, and wait for it.

          sheepctl schedule run nightly

        It runs in this process, even if it is paused. After Ctrl-C, the service
        finishes the run.
        """,
        NAME,
    ),
    Command(
        "pause",
        """
        Start no more runs of a schedule.

          sheepctl schedule pause nightly
        """,
        NAME,
    ),
    Command(
        "resume",
        """
        Resume a paused schedule, or a promoted standby.

          sheepctl schedule resume nightly

        One run at once makes up for those that were missed.
        """,
        NAME,
    ),
    Command(
        "remove",
        """
        Remove a schedule; its snapshots and backups stay.

          sheepctl schedule remove nightly
        """,
        NAME,
    ),
    Command(
        "release",
        """
        Expect no more backups of disks that have left their schedules.

          sheepctl schedule release old-vm 'archive/*'

        Until then they are reported as a problem. On a standby, use it for disks that
        the other site has deleted. Snapshots and backups stay.
        """,
        Argument("patterns", metavar="PATTERN", nargs="+", help="names of disks", completer=VDIS),
    ),
    Command(
        "promote",
        """
        Stop a standby, and make its disks ready for use.

          sheepctl schedule promote dr

        It waits for a running update, applies newer backups if the target answers,
        and clears up an update that was cut short. Then run the `vm define` commands
        that it prints, and start the guests.
        """,
        NAME,
    ),
    Command(
        "serve",
        """
        Run the schedules until stopped.

          sheepctl schedule serve
          systemctl enable --now sheepfs-scheduler      the same, as a service

        Run it on any number of hosts: each run happens once. --freeze needs it on
        each host that has guests.
        """,
        Argument(
            "--metrics",
            metavar="ADDR:PORT",
            type=argument_type(lambda text: text and socket_address(text, "address")),
            help="serve Prometheus metrics over HTTP at this address (default: off)",
        ),
        Argument(
            "--libvirt",
            metavar="URI",
            help="libvirt URI of this host's guests (default qemu:///system)",
        ),
        Argument(
            "--agents",
            metavar="DIR",
            help="guest agent sockets, NAME.qga, without libvirt (default /run/sheepfs/qga)",
            completer=files,
        ),
        flag("--json", "log one line of JSON for each event"),
        has_json=False,
    ),
)

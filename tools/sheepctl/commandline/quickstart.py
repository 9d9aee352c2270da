"""The command line of `sheepctl quickstart`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, files, flag

AREA = Command(
    "quickstart",
    """
    Run a whole cluster on this machine, to try sheepfs.

      sheepctl quickstart --console
      sheepctl quickstart --detach; sheepctl quickstart --stop

    Starts etcd, three storage daemons and a mount, and makes a first virtual
    disk. Runs until Ctrl-C. Data stays in --dir: the next run finds it again.
    It listens on 127.0.0.1 only, and needs the programs etcd and fusermount3.
    Without /dev/fuse, all but the mount runs.
    """,
    Argument(
        "--dir",
        metavar="DIR",
        default=".sheepfs",
        help="where data, logs and pid files are kept (default: ./.sheepfs)",
        completer=files,
    ),
    Argument(
        "--mount",
        metavar="DIR",
        default="mnt",
        help="where the disks are shown as files (default: ./mnt)",
        completer=files,
    ),
    flag("--secure", "use certificates and encrypt all traffic (choose on the first run)"),
    flag("--ebs", "also serve the Amazon EBS API"),
    flag("--console", "also run the web console, the scheduler and alerts; print how to log in"),
    flag("--detach", "start, then return; everything keeps running"),
    flag("--stop", "stop all processes and mounts of --dir; the data is kept"),
    asks_cluster=False,
    has_json=False,
)

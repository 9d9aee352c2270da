"""The command lines of `sheepctl cluster restore`, `metadata fetch` and `metadata adopt`."""

from __future__ import annotations

from pathlib import Path

from sheepctl.commandline.backup import S3_OPTIONS
from sheepctl.commandline.command import VDIS, Argument, Command, files, flag
from sheepctl.commandline.join import HOST_SETTINGS, YES

RESTORE = Command(
    "restore",
    """
    Bring the cluster back from its drives, after etcd lost all data.

      sheepctl cluster restore --drive /dev/sdb --drive /dev/sdc --key cluster.key
      sheepctl cluster restore          on a host that still has its system

    Run it on one host, while sheepfs and etcd are stopped on the others. It
    starts a new etcd from the newest copy of the metadata on this host's drives,
    and erases nothing. The other hosts then join with their old drives, with
    the command printed at the end. The last one brings back what is newer than
    the copy. After a failure, run the command again to resume.
    """,
    Argument(
        "hosts",
        metavar="ADDRESS",
        nargs="*",
        help="the hosts that will run etcd (default: the same as before)",
    ),
    Argument(
        "--drive",
        dest="drives",
        metavar="DEVICE|DIR",
        type=Path,
        action="append",
        default=[],
        completer=files,
        help="a former drive of this host; repeat it for each one",
    ),
    Argument(
        "--key",
        metavar="FILE",
        completer=files,
        help="the saved cluster key (default: this host's, if it still has one)",
    ),
    flag("--without-key", "give up the secrets, such as backup targets and alert receivers"),
    Argument(
        "--from",
        dest="export",
        metavar="FILE",
        completer=files,
        help="an export, or the id of one of this host's copies (default: the newest)",
    ),
    *HOST_SETTINGS,
    YES,
    module="cluster_restore",
    asks_cluster=False,
    has_json=False,
)

FETCH = Command(
    "fetch",
    """
    Get the newest metadata and the backups' keys from a backup target.

      sheepctl metadata fetch /mnt/backups/sheepfs /root/fetched --key cluster.key

    It needs no cluster. DIR gets metadata.json, for `sheepctl cluster restore
    --from`, and NAME.key for each target, with which its backups are restored.
    """,
    Argument("location", metavar="LOCATION", help="a directory or s3://…", completer=files),
    Argument("directory", metavar="DIR", help="where the files go", completer=files),
    Argument("--key", metavar="FILE", required=True, completer=files, help="the cluster key"),
    flag("--force", "replace files that exist"),
    *S3_OPTIONS,
    module="metadata_restore",
    asks_cluster=False,
)

ADOPT = Command(
    "adopt",
    """
    After a restore, bring back the data that is newer than the metadata.

      sheepctl metadata adopt
      sheepctl metadata adopt --swap vm1 found-8a13
      sheepctl metadata adopt --keep vm2

    Disks get their later data, and later disks and snapshots get names with
    `found-`. A disk that may have been rolled back, moved or replaced becomes
    doubtful: it takes no writes, and its backups are neither made nor pruned,
    until you decide with --swap or --keep, or delete it. No data is copied or
    deleted. Run it before you start the VMs, and again to see the open doubts.
    After `sheepctl cluster restore`, the last host that joins runs it for you.
    Until it has succeeded, no disk takes writes and no schedule runs.
    """,
    Argument(
        "--swap",
        metavar="VDI",
        nargs=2,
        completer=VDIS,
        help="instead, exchange the data of two disks; the second may be a found snapshot",
    ),
    Argument(
        "--keep",
        metavar="VDI",
        nargs="+",
        action="extend",
        completer=VDIS,
        help="instead, decide that these doubtful disks have the right data",
    ),
    flag("--force", "make the disks doubtful that are NOT DONE, and let the others go on"),
    flag("--dry-run", "show what would come back, and change nothing"),
    module="metadata_restore",
)

"""The command line of `sheepctl backup`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commandline.command import (
    VDIS,
    VDIS_AND_SNAPSHOTS,
    Area,
    Argument,
    Command,
    class_option,
    duration_in,
    existing,
    files,
    flag,
    seconds,
)

TARGETS = existing("backup target list --names")
KEEP_RULES = ("last", "hourly", "daily", "weekly", "monthly", "yearly")

S3_OPTIONS = (
    Argument("--endpoint", metavar="URL", default="", help="the S3 server, if not Amazon's"),
    Argument("--region", metavar="NAME", default="", help="the bucket's region"),
    Argument(
        "--access-key",
        metavar="ID",
        default="",
        help="for S3; its secret is read from standard input (default: as for the AWS tools)",
    ),
    Argument("--ca", metavar="FILE", completer=files, help="CA certificates (PEM) of the server"),
)
KEY_FILE = Argument(
    "--key-file",
    metavar="FILE",
    completer=files,
    help="the backups' encryption key; needed if the target is given by its location",
)
AT = Argument(
    "--at", metavar="TIME", help="take the newest backup up to this time, like '2027-01-31 02:00'"
)
_TARGET = (
    Argument("target", metavar="TARGET", help="its name, or its location", completer=TARGETS),
    KEY_FILE,
    *S3_OPTIONS,
)
AS_OF = Argument(
    "--as-of",
    generation=1,
    metavar="TIME",
    help="read the target as it was then, such as before an attack",
)
_DISKS = Argument("names", metavar="VDI", nargs="*", help="only these disks", completer=VDIS)


def uses_only_a_target(arguments: Namespace) -> bool:
    """Return whether a command line needs neither this host's settings nor its certificate.

    Those may be lost with the cluster, and an ordinary user cannot read the certificate.
    """
    match arguments.function:
        case "backup_list" | "backup_mount" | "backup_verify" | "backup_prune" | "backup_forget":
            return bool(arguments.key_file)
        case "vm_list":
            return bool(arguments.key_file)
        case "backup_restore":
            return bool(arguments.key_file and arguments.file)
    return False


def _keep(rule: str) -> Argument:
    what = "points" if rule == "last" else f"{rule} points"
    return Argument(f"--keep-{rule}", metavar="N", type=int, default=0, help=f"the last N {what}")


_TARGETS = Area(
    "target",
    "the directories and S3 buckets that take backups",
    Command(
        "add",
        """
        Add a target: a new one, or one that has backups.

          sheepctl backup target add offsite s3://bucket/site1 --key-file offsite.key
          sheepctl backup target add nas /mnt/nas/backups --key-file nas.key

        For an empty location the key file is made. Keep a copy away from this site:
        without it no backup can be restored. Key and credentials are stored in etcd,
        where only nodes and admins read them. Add it again to change the credentials.
        """,
        Argument("name", metavar="NAME", help="its name in this cluster"),
        Argument("url", metavar="LOCATION", help="a directory or s3://…", completer=files),
        Argument(
            "--key-file",
            metavar="FILE",
            required=True,
            completer=files,
            help="the key that encrypts its backups",
        ),
        *S3_OPTIONS,
        module="backup_target",
    ),
    Command(
        "list",
        """
        List the targets, without their secrets.

          sheepctl backup target list
        """,
        flag("--names", "only the names, one a line"),
        module="backup_target",
    ),
    Command(
        "remove",
        """
        Remove a target from this cluster. Its backups stay where they are.

          sheepctl backup target remove offsite
        """,
        Argument("name", metavar="NAME", help="the target", completer=TARGETS),
        module="backup_target",
    ),
)

AREA = Area(
    "backup",
    "encrypted, incremental backups to a directory or S3",
    _TARGETS,
    Command(
        "run",
        """
        Back up disks or snapshots to a target, encrypted.

          sheepctl backup run offsite vm1 vm2
          sheepctl backup run offsite vm1@monday
          sheepctl backup run offsite --all

        For a disk, a snapshot is taken. It stays until the next backup, which then
        reads and sends only what has changed. A disk that fails does not stop the others.
        """,
        *_TARGET,
        Argument(
            "names",
            metavar="VDI[@TAG]",
            nargs="*",
            help="what to back up",
            completer=VDIS_AND_SNAPSHOTS,
        ),
        flag("--all", "all disks"),
        flag("--full", "send everything, and build on no older backup"),
    ),
    Command(
        "list",
        """
        List the backups (points) that can be restored, oldest first.

          sheepctl backup list offsite
          sheepctl backup list s3://bucket/site1 vm1 --key-file KEY    needs no cluster
        """,
        *_TARGET,
        AS_OF,
        _DISKS,
        flag("--ids", "only the ids, one a line"),
    ),
    Command(
        "restore",
        """
        Restore disks from a target; for a whole VM, use vm restore.

          sheepctl backup restore offsite --all
          sheepctl backup restore offsite vm1 --at '2027-01-31 18:00' --name vm1-old
          sheepctl backup restore offsite vm1 --update       only what has changed
          sheepctl backup restore s3://bucket/site1 vm1 --key-file KEY --file vm1.raw

        The last form needs no cluster. A disk gets back its owner, mode, attributes,
        limits and copies. It appears, or changes, only when all its data is there.
        After an interruption, the same command goes on with the rest.
        """,
        *_TARGET,
        AS_OF,
        Argument(
            "names",
            metavar="VDI[@TAG]|POINT",
            nargs="*",
            help="a disk's newest point, the one of a snapshot, or a point's id",
            completer=VDIS,
        ),
        flag("--all", "every disk that the target has, each VM's as of one instant"),
        flag(
            "--mixed",
            "with --all, each disk's newest point, even if its VM's others are older",
            generation=5,
        ),
        flag("--skip-deleted", "with --all, leave out the disks that were deleted", generation=2),
        AT,
        Argument("--name", metavar="NAME", help="another name for the disk"),
        Argument(
            "--copies",
            metavar="N",
            type=int,
            help="copies of a new disk (default: as in the backup)",
        ),
        class_option(),
        flag("--update", "bring an existing disk up to date, unless it has changes of its own"),
        flag("--overwrite", "like --update, but keep such changes in a snapshot and go on"),
        Argument("--file", metavar="FILE", completer=files, help="write a file, not a disk"),
        flag("--force", "replace that file, or a disk that is the base of several VMs"),
        flag("--skip-damaged", "go on past damage, name its ranges, and exit with 1 if any"),
    ),
    Command(
        "mount",
        """
        Show each point as a read-only file, without restoring it.

          sheepctl backup mount offsite /mnt/points
          sheepctl backup mount s3://bucket/site1 /mnt/points --key-file KEY

        The second form needs no cluster. Each disk gets a folder, and DIR/POINT.raw
        opens a point by its id. Only what is read is fetched, and what is damaged
        reads as an error. The command runs until Ctrl-C or umount, then exits with 0.
        SIGTERM and SIGHUP end it only once no file is open. The points of a disk
        named *.qcow2 end in .qcow2.
        To copy a file out, or start a VM: docs/operation/runbooks/open-backup.md
        """,
        *_TARGET,
        AS_OF,
        Argument("directory", metavar="DIR", help="an empty directory", completer=files),
        Argument(
            "--owner",
            metavar="USER",
            help="who may read the disks beside root, such as libvirt-qemu",
        ),
        Argument(
            "--cache", metavar="SIZE", default="256M", help="memory for fetched data (default 256M)"
        ),
        Argument(
            "--timeout",
            metavar="TIME",
            type=seconds(1),
            default=60.0,
            help="fail a read if a request to the target takes longer (default 60s)",
        ),
    ),
    Command(
        "verify",
        """
        Read backups back, and name the points that cannot be restored.

          sheepctl backup verify offsite

        Exit status 1 means damage. It is marked in the target, so that each disk's
        next backup sends that data again.
        """,
        *_TARGET,
        AS_OF,
        _DISKS,
    ),
    Command(
        "prune",
        """
        Forget old points, and delete what no point needs.

          sheepctl backup prune offsite --keep-daily 7 --keep-weekly 4
          sheepctl backup prune offsite           keep all points; only free space

        Each disk keeps its newest point, but a deleted disk's scheduled points expire
        after 30 days or more. Backups may run meanwhile. This needs
        credentials that can delete: give the location and --key-file to use others.
        In a bucket with Object Lock, it extends the locks of all that stays.
        """,
        *_TARGET,
        _DISKS,
        *map(_keep, KEEP_RULES),
        Argument(
            "--keep-within",
            generation=1,
            metavar="TIME",
            type=duration_in("d"),
            default=0.0,
            help="all points that the target got in the last days, whatever their dates",
        ),
        Argument(
            "--keep-deleted",
            generation=2,
            metavar="TIME",
            type=duration_in("d"),
            help="forget all points of a disk this long after its deletion",
        ),
        flag(
            "--require-lock",
            "exit with 1 unless Object Lock holds all that the points need",
            generation=1,
        ),
        Argument("--schedule", metavar="NAME", help="only the points of this schedule"),
        Argument(
            "--abandoned-after",
            metavar="TIME",
            type=duration_in("s"),
            default=86400.0,
            help="remove unfinished backups that were silent for this long (default 1d)",
        ),
        flag("--dry-run", "only show what would be forgotten"),
    ),
    Command(
        "forget",
        """
        Forget points, whatever their age. The next prune frees their space.

          sheepctl backup forget offsite 00000042-9f3c01aa
        """,
        *_TARGET,
        Argument("ids", metavar="POINT", nargs="+", help="ids in `sheepctl backup list`"),
    ),
)

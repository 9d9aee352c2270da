"""The command line of `sheepctl drive`."""

from __future__ import annotations

from pathlib import Path

from sheepctl.commandline.command import NODES, Area, Argument, Command, files
from sheepctl.commandline.join import ACCEPT_LOSS, DRY_RUN, YES

OLD = Argument(
    "drive",
    metavar="DRIVE",
    completer=NODES,
    help="its node's number in `sheepctl drive list`, or its serial number, device or directory",
)
CLASS = Argument(
    "--class",
    dest="device_class",
    choices=("ssd", "hdd"),
    generation=1,
    help="its class (default: hdd if the kernel says that it rotates, else ssd)",
)
NEW = (
    Argument("disk", metavar="DEVICE|DIR", type=Path, completer=files, help="the drive to add"),
    CLASS,
)
DEVICE = Argument("disk", metavar="DEVICE", type=Path, completer=files, help="the drive")

AREA = Area(
    "drive",
    "the drives that store the data",
    Command(
        "list",
        """
        List the drives of all hosts.

          sheepctl drive list

        Shows each drive's state, class, device, model and serial number, also if its
        node is down, and says how to replace a drive that has failed. A device's name
        may change at a boot, so go by the serial number before you pull a drive.
        """,
    ),
    Command(
        "add",
        """
        Add a drive of this host to the cluster.

          sheepctl drive add /dev/sdc

        An empty drive is formatted, entered in /etc/fstab and mounted below
        /var/lib/sheepfs. It gets a storage daemon on the next free port, and then
        its share of the data. An empty directory works too. If the cluster
        encrypts its drives, this one is encrypted first.

        A drive of this cluster comes back with its data, as after a reinstall of
        the host. The command asks before it erases a removed node's data, or data of
        an unknown kind. Any other content is refused. If the new node does not
        start, the attempt is undone. After Ctrl-C, run the command again to resume,
        or `sheepctl drive remove` to undo it.
        """,
        *NEW,
        DRY_RUN,
        YES,
        ACCEPT_LOSS,
        module="drive_changes",
        has_json=False,
    ),
    Command(
        "replace",
        """
        Replace a drive of this host with a new one.

          sheepctl drive replace 4 /dev/sdd

        Adds the new drive like `drive add`, then takes the old one out like `drive
        remove`. The old drive may still work, have failed, or be pulled already.
        The command asks first. After a failure, run it again to resume.
        """,
        OLD,
        *NEW,
        DRY_RUN,
        YES,
        ACCEPT_LOSS,
        module="drive_changes",
        has_json=False,
    ),
    Command(
        "remove",
        """
        Take a drive of this host out of the cluster for good.

          sheepctl drive remove 4

        If the drive still works, its data moves to other drives first, which can
        take hours. Then its node is removed, its daemon is disabled, and the drive
        is unmounted and removed from /etc/fstab.

        The command refuses if the cluster cannot do without the drive, and asks
        otherwise. After a failure, run it again to resume.
        """,
        OLD,
        DRY_RUN,
        YES,
        ACCEPT_LOSS,
        module="drive_changes",
        has_json=False,
    ),
    Command(
        "encrypt",
        """
        Encrypt a plain drive of this host, while the cluster runs.

          sheepctl drive encrypt 4

        Needs `sheepctl cluster security --encrypt` first. The drive's node is removed,
        the drive is overwritten and encrypted, and it joins as a new node. If other
        drives have room, the data moves there first. Otherwise it has one copy fewer
        meanwhile. Data that is then left with a single copy is read and verified
        first. The command ends when all copies are back, which can take hours.

        It asks first. It refuses if another node is down or recovering, if another
        drive is being encrypted, or if a last copy would be lost. After Ctrl-C or a
        failure, run it again to resume.
        """,
        OLD,
        DRY_RUN,
        YES,
        module="drive_encrypt",
    ),
    Command(
        "open",
        """
        Unlock an encrypted drive with the saved cluster key.

          sheepctl drive open /dev/sdb --key /media/stick/cluster.key

        Needs no cluster. Use it before `sheepctl rescue`, or if another command
        lacks the key of a drive. The drive's own key is stored on this host, in
        /etc/sheepfs/drive-keys, so that later commands can read the drive too.
        """,
        DEVICE,
        Argument(
            "--key", metavar="FILE", completer=files, help="the saved cluster key; - is stdin"
        ),
        module="drive_open",
        asks_cluster=False,
    ),
)

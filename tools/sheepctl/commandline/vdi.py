"""The command line of `sheepctl vdi`."""

from __future__ import annotations

from sheepctl.commandline.cold import AFTER, POOLS
from sheepctl.commandline.command import (
    VDIS,
    Area,
    Argument,
    Command,
    class_option,
    files,
    flag,
    vdi,
    vdi_or_snapshot,
)
from sheepctl.commandline.vdi_transfer import COMMANDS, COPIES
from sheepfs.core.pools import ANY, DEVICE_CLASSES
from sheepfs.runtime.service import argument_type, parse_mode

EXACT = flag("--exact", "names are exact: never add .raw", generation=1)
NAMING = (
    EXACT,
    flag(
        "--by-id",
        "name existing disks and snapshots by their ids, as shown by --json",
        generation=1,
    ),
)
EXIST_OK = flag("--exist-ok", "succeed if it exists as requested; fail if it differs", generation=1)
MISSING_OK = flag("--missing-ok", "succeed if it does not exist")
MODE = Argument(
    "--mode",
    metavar="OCTAL",
    type=argument_type(parse_mode),
    help="permissions of its file (default: 600; a clone keeps that of its source, unless it is"
    " 444)",
)
HAVING = Argument(
    "--attribute",
    metavar="KEY[=VALUE]",
    action="append",
    help="only those with this attribute; may be repeated",
)


def _attribute(help: str) -> Argument:
    return Argument(
        "--attribute", metavar="KEY=VALUE", action="append", help=f"{help}; may be repeated"
    )


TAKING = (
    Argument("name", metavar="VDI[@TAG]", nargs="+", completer=VDIS),
    Argument("--tag", metavar="TAG", help="its name (default: date and time)"),
    Argument(
        "--freeze",
        metavar="AGENT_SOCKET",
        nargs="?",
        const=True,
        help="socket of the QEMU guest agent, not of QEMU's monitor (default: found by disk name)",
        completer=files,
    ),
    _attribute("a user attribute, instead of those of the disk"),
    EXIST_OK,
    *NAMING,
)
ROLLING_BACK = (
    vdi_or_snapshot(),
    Argument("tag", metavar="TAG", nargs="?", help="the snapshot, after a disk"),
    flag(
        "--now",
        "delete the current contents for good, instead of moving them to the trash",
        generation=2,
    ),
    *NAMING,
)
NAMES = """\
names:
  vm1 means the disk vm1.raw.
  vm1@daily means its snapshot daily. In the mount that is vm1@daily.raw.
  vol-0… and snap-0…, the ids of the Amazon EBS API, work as names, too.
  `sheepctl disk` is the same as `sheepctl vdi`.
"""

AREA = Area(
    "vdi",
    "disks of VMs (vdi means disk): create, snapshot, clone, limit",
    Command(
        "create",
        """
        Create an empty disk.

          sheepctl vdi create vm1 20G             the mount shows vm1.raw
          sheepctl vdi create scratch 1.5TiB --copies 1
          sheepctl vdi create db 100G --class ssd
          sheepctl vdi create images/100/disk 8G  makes missing folders, too

        It uses no space until something is written to it.
        """,
        Argument("name", metavar="NAME"),
        Argument(
            "size",
            metavar="SIZE",
            help="like 20G or 10TiB, where G means GiB; a plain number is bytes",
        ),
        COPIES,
        class_option(),
        Argument(
            "--cold", metavar="POOL", help="as in sheepctl vdi cold", completer=POOLS, generation=1
        ),
        MODE,
        _attribute("a user attribute"),
        EXIST_OK,
        EXACT,
    ),
    Command(
        "list",
        """
        List all disks, or those in a folder and below it.

          sheepctl vdi list
          sheepctl vdi list images/100/
          sheepctl vdi list --attribute owner=anna --json
        """,
        Argument("folder", metavar="FOLDER", nargs="?", default=""),
        flag("--names", "only the names, one a line"),
        HAVING,
    ),
    Command(
        "info",
        """
        Show details of one disk or snapshot.

          sheepctl vdi info vm1
          sheepctl vdi info vm1@daily
        """,
        vdi_or_snapshot(),
        *NAMING,
    ),
    Command(
        "resize",
        """
        Grow a disk, or shrink it.

          sheepctl vdi resize vm1 40G
          sheepctl vdi resize vm1 +10G
          sheepctl vdi resize vm1 10G --shrink

        The disk may be in use, on any host. A running VM sees the new size after
        `virsh blockresize`, or QEMU's own block_resize. A qcow2 disk is refused:
        the message gives the qemu-img command that resizes it.
        """,
        vdi(),
        Argument("size", metavar="SIZE", help="the new size, like 40G, or a change, like +10G"),
        flag("--shrink", "cut off the data beyond the new size"),
        *NAMING,
    ),
    Command(
        "rename",
        """
        Rename a disk or a folder.

          sheepctl vdi rename vm1 web
          sheepctl vdi rename vm1 images/100/     into a folder
          sheepctl vdi rename images/ old/images  a folder, with its contents

        Disks may be in use. Their snapshots are renamed too, and missing folders are
        created.
        """,
        vdi(),
        Argument("new", metavar="NEW", help="its new name"),
        *NAMING,
    ),
    Command(
        "delete",
        """
        Delete disks.

          sheepctl vdi delete vm1 vm2
          sheepctl vdi delete vm1 --now
          sheepctl vdi delete vm1 --with-snapshots

        They stay in the trash for an hour: sheepctl trash restore brings them
        back. A disk in use is refused. Without --with-snapshots, snapshots stay and
        keep the disk's name reserved until the last of them is deleted.
        """,
        vdi(nargs="+"),
        flag("--now", "delete for good, not into the trash"),
        flag("--with-snapshots", "delete their snapshots too, which frees their names"),
        MISSING_OK,
        *NAMING,
    ),
    Command(
        "unlock",
        """
        Unlock a disk that a dead mount still holds.

          sheepctl vdi unlock vm1 --force
          sheepctl vdi unlock vm1 --holder host2   only if host2 holds it

        Any mount can open the disk then. Storage daemons refuse the old one.
        """,
        vdi(),
        flag("--force", "do it even if the mount may be alive"),
        Argument(
            "--holder",
            generation=1,
            metavar="HOST",
            help="take it from this host, dead or not, and spare any other holder",
        ),
        flag(
            "--if-silent",
            "force it only if the mount has lost contact with etcd and all nodes",
            generation=2,
        ),
        *NAMING,
    ),
    Command(
        "check",
        """
        Compare all copies of a disk.

          sheepctl vdi check vm1
          sheepctl vdi check vm1 --deep

        Exits with 1 if they differ, or if a node does not answer.
        """,
        vdi(),
        flag("--deep", "read every byte of every copy"),
        *NAMING,
    ),
    Command(
        "snapshot",
        """
        Take a snapshot of a disk, or of several at the same moment.

          sheepctl vdi snapshot vm1@daily          the mount shows vm1@daily.raw
          sheepctl vdi snapshot vm1                the tag is the time
          sheepctl vdi snapshot db db-log          both disks of a VM
          sheepctl vdi snapshot vm1 --tag daily --freeze /run/vm1-agent.sock

        It takes milliseconds and no space. A VM may write meanwhile, on any
        host. The snapshot is crash-consistent, like a disk after a power failure.
        With --freeze, the guest agent of a QEMU on this host flushes and freezes
        the guest's file systems first.

        Under Proxmox VE, --freeze needs no socket. libvirt occupies the agent's
        socket, so there leave --freeze out, and take the snapshot between
        `virsh domfsfreeze VM` and `virsh domfsthaw VM`.
        """,
        *TAKING,
    ),
    Command(
        "clone",
        """
        Clone a disk or a snapshot.

          sheepctl vdi clone golden vm2
          sheepctl vdi clone vm1@daily rescue
          sheepctl vdi clone golden vm3 --size 40G --attribute owner=anna

        It takes milliseconds, whatever the size: the two share their data. What
        is written to one does not change the other.
        """,
        vdi_or_snapshot("source"),
        Argument("new", metavar="NEW", help="the name of the clone"),
        Argument("--size", metavar="SIZE", help="make it larger than its source"),
        class_option("that of its source; another class copies all data"),
        MODE,
        _attribute("a user attribute, instead of those of the source"),
        EXIST_OK,
        *NAMING,
    ),
    Command(
        "rollback",
        """
        Roll a disk back to one of its snapshots.

          sheepctl vdi rollback vm1@daily
          sheepctl vdi rollback vm1 daily

        What the disk held stays in the trash for an hour: sheepctl trash restore
        undoes the rollback. All snapshots stay. A disk in use is refused.
        """,
        *ROLLING_BACK,
    ),
    Command(
        "flatten",
        """
        Make a clone independent of its origin.

          sheepctl vdi flatten vm2

        Nodes copy shared data only when one of the two is deleted or changed.
        If this command is interrupted, the work goes on; see vdi cancel-move.
        """,
        vdi(),
        *NAMING,
    ),
    Command(
        "limit",
        """
        Throttle a disk, so that others get their share.

          sheepctl vdi limit vm1                       show its limits
          sheepctl vdi limit vm1 --iops 500 --bandwidth 50M
          sheepctl vdi limit vm1 --iops unlimited

        Reads and writes count together. Limits apply immediately, even while the disk
        is in use. Requests over the limit are delayed.
        """,
        vdi(),
        Argument("--iops", metavar="N", help="reads and writes per second, or 'unlimited'"),
        Argument("--bandwidth", metavar="SIZE", help="bytes per second, or 'unlimited'"),
        *NAMING,
    ),
    Command(
        "copies",
        """
        Change the number of copies of a disk.

          sheepctl vdi copies vm1 3

        Copies all its data once, and refuses or stops if the drives lack room.
        Snapshots keep their number of copies.
        If this command is interrupted, the move goes on; see vdi cancel-move.
        """,
        vdi(),
        Argument("copies", metavar="N", type=int, help="1 to 5"),
        *NAMING,
    ),
    Command(
        "class",
        """
        Move a disk to SSDs or HDDs, or show its class.

          sheepctl vdi class vm1 hdd

        Copies all its data once, while its VM keeps running. It refuses or stops if
        the drives lack room. Snapshots and clones stay where they are.
        If this command is interrupted, the move goes on; see vdi cancel-move.
        """,
        vdi(),
        Argument("device_class", nargs="?", choices=(*DEVICE_CLASSES, ANY), help="the new class"),
        *NAMING,
    ),
    Command(
        "cancel-move",
        """
        Cancel an unfinished vdi copies, class or flatten.

          sheepctl vdi cancel-move vm1

        The disk returns to its former copies and class, so the data that has
        moved is copied back. Flattening just stops.
        """,
        vdi(),
        *NAMING,
    ),
    Command(
        "default-class",
        """
        Show or set the class of new disks in a folder.

          sheepctl vdi default-class archive hdd
          sheepctl vdi default-class / ssd        for all other folders

        The default also applies to subfolders, and df shows the space of that
        class there. Existing disks stay where they are.
        """,
        Argument("folder", metavar="FOLDER", help="a folder in the mount; it is made if missing"),
        Argument(
            "device_class",
            nargs="?",
            choices=(*DEVICE_CLASSES, ANY, "inherit"),
            help="with inherit, the parent folder decides again",
        ),
    ),
    Command(
        "cold",
        """
        Pack a disk's unchanged data into a cold pool, or unpack it.

          sheepctl vdi cold vm1                    show its policy
          sheepctl vdi cold vm1 archive --after 7d
          sheepctl vdi cold vm1 archive --now
          sheepctl vdi cold vm1 none               replicate all of it again
          sheepctl vdi cold vm1 default            as sheepctl cold default says

        The disk may be in use. The policy covers all that it has written, its
        snapshots included. What a clone inherits follows its origin's policy.

        --now and none wait until it is done. After Ctrl-C, the storage daemons
        go on with it.
        """,
        vdi(),
        Argument("pool", metavar="POOL", nargs="?", help="or 'none' or 'default'", completer=POOLS),
        AFTER,
        flag("--now", "also pack all that is written until now"),
        flag("--no-wait", "do not wait for --now or none"),
        *NAMING,
        module="vdi_cold",
    ),
    *COMMANDS,
    Command(
        "set",
        """
        Set user attributes (KEY=VALUE) of a disk or a snapshot.

          sheepctl vdi set vm1 owner=anna ticket=4711
          sheepctl vdi set vm1@daily note='before the upgrade'
          sheepctl vdi set vm1 ticket=                     removes it
          sheepctl vdi set vm1 sheepfs.handover=on         migration without locks

        Files in the mount have them as extended attributes user.KEY. If one
        cannot be set, none is.
        """,
        vdi_or_snapshot(),
        Argument("pair", metavar="KEY=VALUE", nargs="+", help="KEY= removes KEY"),
        *NAMING,
    ),
    Command(
        "get",
        """
        Show user attributes of a disk or a snapshot.

          sheepctl vdi get vm1
          sheepctl vdi get vm1 owner

        Exits with 1 if KEY is not set.
        """,
        vdi_or_snapshot(),
        Argument("key", metavar="KEY", nargs="?", help="only this one"),
        *NAMING,
    ),
    aliases=("disk",),
    epilog=NAMES,
)

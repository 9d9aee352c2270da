"""The command line of the `sheepctl vdi` commands that move data."""

from __future__ import annotations

from sheepctl.commandline.command import (
    Argument,
    Command,
    class_option,
    files,
    flag,
    snapshot,
    vdi,
    vdi_or_snapshot,
)


class _Initial(int):
    """A default that holds until the cluster is given another; unlike the same number, typed."""


def given_copies(copies: int) -> int | None:
    """Return the value of `COPIES`; None if it is left to the cluster."""
    return None if isinstance(copies, _Initial) else copies


COPIES = Argument(
    "--copies",
    metavar="N",
    type=int,
    default=_Initial(3),
    help="1 to 5 (default 3, or as set by: cluster copies)",
)
FORMAT = Argument(
    "--format", metavar="FORMAT", help="raw, qcow2, vmdk, vdi, vhdx, vhd, qcow, qed or parallels"
)
NEW_FILE = Argument("file", metavar="FILE", help="the new file, or - (stdout)", completer=files)
FORCE = flag("--force", "replace FILE if it exists")
EXACT = flag("--exact", "names are exact: never add .raw", generation=1)

COMMANDS = (
    Command(
        "import",
        """
        Make a disk from an image file.

          sheepctl vdi import debian-12.qcow2 vm1
          sheepctl vdi import appliance.ova vm2 --member disk2.vmdk
          ssh other cat disk.img.xz | sheepctl vdi import - vm3

        The contents decide the format, also inside gzip, xz, bzip2, zstd, lz4,
        tar, zip and OVA. With --format raw or a name that ends with .raw, the
        bytes are taken as they are: use that for a disk that a guest wrote.
        Zeros take no space. If the import fails, nothing is left behind.
        A file that a VM uses is refused: shut the VM down first.
        """,
        Argument("file", metavar="FILE", help="a disk image, or - (stdin)", completer=files),
        Argument("name", metavar="NAME"),
        FORMAT,
        Argument("--member", metavar="NAME", help="which disk, if an archive has several"),
        COPIES,
        class_option(),
        flag("--force", "import FILE even if a VM uses it", generation=5),
        EXACT,
        module="vdi_transfer",
    ),
    Command(
        "export",
        """
        Write a disk or a snapshot to an image file.

          sheepctl vdi export vm1@daily vm1.qcow2
          sheepctl vdi export vm1@daily vm1.raw.zst

        The name decides the format and the compressor (.gz, .xz, .bz2, .zst,
        .lz4); standard output gets raw. Holes stay holes. A disk in use is
        refused: export a snapshot of it. A qcow2 disk is not converted: its file
        is copied as it is, or the message gives the qemu-img command.
        """,
        vdi_or_snapshot(),
        NEW_FILE,
        FORMAT,
        FORCE,
        EXACT,
        module="vdi_transfer",
    ),
    Command(
        "backup",
        """
        Write a snapshot to an unencrypted file (unlike backup run).

          sheepctl vdi backup vm1@monday /backup/vm1-full
          sheepctl vdi backup vm1@tuesday /backup/vm1-tue --since vm1@monday
          sheepctl vdi backup vm1@monday - | ssh other sheepctl vdi restore - vm1

        For regular backups, use `sheepctl backup run`, which encrypts them.

        With --since, the file has only the blocks of 4 KiB that changed. Checksums
        protect all of it: `sheepctl vdi restore` checks them first.
        """,
        snapshot(),
        NEW_FILE,
        Argument("--since", metavar="VDI@TAG", help="an older snapshot that the other side has"),
        flag("--compress", "compress the data a little"),
        flag("--data-only", "without settings and digests, so that older versions can restore it"),
        FORCE,
        EXACT,
        module="vdi_transfer",
    ),
    Command(
        "restore",
        """
        Make or update a disk from a file that vdi backup wrote.

          sheepctl vdi restore /backup/vm1-full vm1
          sheepctl vdi restore /backup/vm1-tue vm1

        For the backups in a target, use `sheepctl backup restore` instead.

        A full backup makes a new disk. An incremental one needs a disk that did
        not change since the backup before. The result has a snapshot with the
        backup's tag, for the next incremental backup. A damaged backup is
        refused, and changes nothing.
        """,
        Argument("file", metavar="FILE", help="a backup, or - (stdin)", completer=files),
        vdi(),
        Argument(
            "--copies",
            metavar="N",
            type=int,
            help="copies of a new disk (default: as in the backup)",
        ),
        class_option(),
        EXACT,
        module="vdi_transfer",
    ),
    Command(
        "diff",
        """
        Show which ranges differ between two snapshots.

          sheepctl vdi diff vm1@monday vm1@tuesday
          sheepctl vdi diff vm1@monday vm1 --json

        Compares checksums, block by block. No data is read.
        """,
        vdi_or_snapshot("older"),
        vdi_or_snapshot("newer"),
        EXACT,
        module="vdi_transfer",
    ),
)

"""The command line of `sheepctl vm`."""

from __future__ import annotations

from sheepctl.commandline.backup import AS_OF, AT, KEY_FILE, S3_OPTIONS, TARGETS
from sheepctl.commandline.command import Area, Argument, Command, existing, files, flag

_VMS = existing("vm list --names")
_LOCATION = (KEY_FILE, *S3_OPTIONS, AS_OF)

AREA = Area(
    "vm",
    "whole VMs: list them, restore them, and define them on a host",
    Command(
        "list",
        """
        List the VMs, their last complete backups, and what those lack.

          sheepctl vm list                  the VMs that use this cluster
          sheepctl vm list offsite          the VMs that a target has
          sheepctl vm list offsite db       the complete backups of one VM

        A target that is given by its location and --key-file needs no cluster.
        """,
        Argument(
            "target",
            metavar="TARGET",
            nargs="?",
            help="its name, or its location",
            completer=TARGETS,
        ),
        Argument("vm", metavar="VM", nargs="?", help="its name, UUID or VMID", completer=_VMS),
        *_LOCATION,
        flag("--names", "only the names, one a line"),
    ),
    Command(
        "restore",
        """
        Restore a VM's disks of one instant, and its saved definition.

          sheepctl vm restore offsite db
          sheepctl vm restore offsite db --at '2027-01-31 02:00' --overwrite
          sheepctl vm restore offsite db --name db-test      a copy beside the original
          sheepctl vm restore s3://bucket/site1 db --key-file KEY

        It takes the newest complete backup, and checks all names before it writes.
        After an interruption, the same command goes on with the rest. Afterwards,
        `sheepctl vm define` registers the VM on a host.
        """,
        Argument("target", metavar="TARGET", help="its name, or its location", completer=TARGETS),
        Argument(
            "vm", metavar="VM", help="its name, UUID or VMID, or a backup's id", completer=_VMS
        ),
        *_LOCATION,
        AT,
        Argument("--name", metavar="NAME", help="make a copy with this name or VMID"),
        flag("--overwrite", "replace the VM's disks; their later changes are kept in snapshots"),
    ),
    Command(
        "define",
        """
        Register a VM with this host's libvirt or Proxmox VE.

          sheepctl vm define db

        The VM gets the definition, UEFI variables and TPM state that were last saved
        or restored. It is not started. Use this after a restore, after a standby's
        promotion, or when the VM's host has died.
        """,
        Argument("vm", metavar="VM", help="its name, UUID or VMID", completer=_VMS),
        flag("--overwrite", "replace this host's definition and state of the same VM"),
        flag("--keep-state", "use the UEFI variables, TPM state and firewall that this host has"),
        flag("--force", "define it even if something that it needs is missing or in use"),
        flag("--accept-disks", "take the disks as an unfinished restore has left them"),
        Argument("--snapshot", metavar="TAG", help="take what was saved with this snapshot"),
        Argument(
            "--mount", metavar="DIR", completer=files, help="the mount, if this host has several"
        ),
        flag("--print", "only print the saved definition"),
        Argument("--definition", metavar="FILE", completer=files, help="use an edited definition"),
    ),
)

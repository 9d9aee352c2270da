"""`sheepctl drive add`, `replace` and `remove`, which run on the host that has the drive."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.admin.base.text import printable
from sheepfs.core.records import NodeRecord
from sheephost.procedures import drive_changes


async def drive_add(arguments: Namespace) -> int:
    machine, terminal, where = machine_of(arguments), Terminal(arguments), where_of(arguments)
    new = drive_changes.NewDrive(arguments.disk, arguments.device_class or "")
    await drive_changes.add_drive(machine, terminal, where, new)
    return 0


async def drive_replace(arguments: Namespace) -> int:
    machine, terminal, where = machine_of(arguments), Terminal(arguments), where_of(arguments)
    new = drive_changes.NewDrive(arguments.disk, arguments.device_class or "")
    changed = await drive_changes.replace_drive(machine, terminal, where, arguments.drive, new)
    return _report_removal(changed.removed)


async def drive_remove(arguments: Namespace) -> int:
    machine, terminal, where = machine_of(arguments), Terminal(arguments), where_of(arguments)
    changed = await drive_changes.remove_drive(machine, terminal, where, arguments.drive)
    return _report_removal(changed.removed)


def _report_removal(old: NodeRecord | None) -> int:
    if old:
        serial = f" (serial {old.serial})" if old.serial else ""
        print(printable(f"Node {old.id} is removed. sheepfs no longer uses its drive{serial}."))
    return 0

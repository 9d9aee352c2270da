"""The commands of `sheepctl vm`."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import trio

from sheepctl.commands.backup import opened_target, tune_malloc
from sheepctl.output import answer, print_list
from sheepfs.admin.backup.state.vm_labels import repeated, vm_label
from sheepfs.admin.backup.vms import defining, listing, restoring, saved
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.text import moment, printable, some_of
from sheepfs.admin.transfer.files import file_errors
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import format_size

_EXACT = "%Y-%m-%d %H:%M:%S"


async def vm_list(arguments: Namespace) -> int:
    if arguments.target is None:
        if arguments.key_file or arguments.as_of:
            raise UsageError("--key-file and --as-of need a target")
        async with open_client(arguments) as client:
            facts = [asdict(vm) for vm in await listing.list_all(client)]
        advice = "No VMs found. Other hosts tell theirs only while they run sheepfs-scheduler"
        return _print_vms(arguments, facts, advice)
    async with opened_target(arguments) as repository:
        vms = await saved.list_all(repository)
    if arguments.vm is not None:
        return _print_backups(arguments, saved.named(vms, arguments.vm, arguments.target))
    advice = "This target has no VMs. sheepctl backup list shows its single disks"
    return _print_vms(arguments, [_summary(vm, arguments.target) for vm in vms], advice)


def _summary(vm: saved.SavedVm, target: str) -> dict[str, Any]:
    """Describe a target's VM with the same keys as one of the cluster."""
    last = vm.backups[-1] if vm.backups else None
    disks, created = (tuple(last.disks), last.created) if last else ((), None)
    info = listing.VmInfo(
        vm.name, vm.uuid, vm.host, disks, vm.uncovered, created, target, vm.excluded
    )
    return asdict(info)


def _print_vms(arguments: Namespace, vms: Sequence[dict[str, Any]], if_empty: str) -> int:
    ambiguous = repeated(vm["name"] for vm in vms)

    def row(vm: dict[str, Any]) -> tuple[str, ...]:
        where = "" if arguments.target else f" in {vm['target']}"
        backup = "none"
        if vm["last_backup"]:
            backup = moment(vm["last_backup"]) + where + _gap_mark(vm)
        uuid = [vm["uuid"] or "-"] if ambiguous else []
        return vm["name"], *uuid, vm["host"] or "-", some_of(vm["disks"], 3) or "-", backup

    columns = "VM", *(["UUID"] if ambiguous else []), "HOST", "DISKS", "LAST COMPLETE BACKUP"
    print_list(arguments, vms, "name" if arguments.names else None, if_empty, columns, row)
    labels = [vm_label(vm["name"], vm["uuid"], ambiguous) for vm in vms]
    return _print_omissions(arguments, vms, labels)


def _print_backups(arguments: Namespace, vms: Sequence[saved.SavedVm]) -> int:
    backups = [asdict(backup) for vm in vms for backup in vm.backups]
    is_ambiguous = len(vms) > 1

    def row(backup: dict[str, Any]) -> tuple[str, ...]:
        uuid = [backup["uuid"] or "-"] if is_ambiguous else []
        taken = moment(backup["created"], _EXACT) + _gap_mark(backup)
        disks, size = some_of(backup["disks"], 3), format_size(backup["size"])
        return backup["id"], *uuid, taken, backup["host"] or "-", disks, size

    print_list(
        arguments,
        backups,
        "id" if arguments.names else None,
        "This VM has no complete backup. sheepctl backup list shows those of its single disks",
        ("BACKUP", *(["UUID"] if is_ambiguous else []), "TAKEN", "HOST", "DISKS", ">SIZE"),
        row,
    )
    return _print_omissions(arguments, backups, [backup["id"] for backup in backups])


def _gap_mark(item: dict[str, Any]) -> str:
    """Return what follows a backup's time, so that the table alone does not seem reassuring."""
    return " (with gaps)" if item["uncovered"] else ""


def _print_omissions(
    arguments: Namespace, items: Sequence[dict[str, Any]], labels: Sequence[str]
) -> int:
    """Print below a table what the backups lack, and then what they leave out on purpose."""
    if arguments.json or arguments.names:
        return 0
    for key, heading in ("uncovered", "Not covered:"), ("excluded", "Excluded on purpose:"):
        labelled = zip(labels, items, strict=True)
        lines = [printable(f"  {label}: {text}") for label, item in labelled for text in item[key]]
        if lines:
            print("", heading, *lines, sep="\n")
    return 0


async def vm_restore(arguments: Namespace) -> int:
    tune_malloc()
    async with open_client(arguments) as client, opened_target(arguments, client) as repository:
        repository.shares_listing = True
        done = await restoring.restore(
            client,
            repository,
            arguments.vm,
            at=arguments.at,
            name=arguments.name,
            overwrite=arguments.overwrite,
        )
    then = "The backup has no definition: attach these disks to a VM yourself"
    if done.define_command:
        then = f"On the host that is to run it: {done.define_command}"
    return answer(arguments, asdict(done), str(done), then)


async def vm_define(arguments: Namespace) -> int:
    edited = None
    if arguments.definition:
        with file_errors(arguments.definition):
            edited = await trio.Path(arguments.definition).read_text(errors="surrogateescape")
    async with open_client(arguments) as client:
        if arguments.print:
            archive = await defining.read_archive(client, arguments.vm, arguments.snapshot)
            return _print_definition(arguments, archive.definition)
        done = await defining.define(
            client,
            arguments.vm,
            snapshot=arguments.snapshot,
            mount=arguments.mount,
            definition=edited,
            overwrite=arguments.overwrite,
            keep_state=arguments.keep_state,
            force=arguments.force,
            accept_disks=arguments.accept_disks,
        )
    line = f"Defined {done.name} on this host. To start it: {done.start_command}"
    return answer(arguments, asdict(done), line)


def _print_definition(arguments: Namespace, text: str) -> int:
    if arguments.json or sys.stdout.isatty():
        return answer(arguments, {"definition": text}, *text.splitlines())
    # Without escapes, so that --definition can read it back.
    sys.stdout.buffer.write(text.encode(errors="surrogateescape"))
    return 0

"""The commands of `sheepctl metadata`: the etcd part of a cluster as a file.

Always holds, for `accept`:
- Nothing is changed while a storage daemon is registered in etcd or answers at its address.
- The operator first sees what will be lost. Ids, tokens and epochs advance in one transaction.
"""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, aclosing, contextmanager
from dataclasses import asdict
from pathlib import Path

from sheepctl.offline.export_age import reasons_for_older, refuse_older
from sheepctl.output import answer, confirm, say
from sheepctl.progress_bar import progress
from sheepctl.terminal import Terminal, has_flag, machine_of, where_of
from sheepfs.admin.base.session import Session, open_session, open_store
from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.health.checks import etcd as etcd_checks
from sheepfs.admin.nodes import etcd_health
from sheepfs.admin.repair.export_directory import with_increments
from sheepfs.admin.repair.metadata_backups import back_up, expect_no_exports
from sheepfs.admin.repair.restored_metadata import get_hold, resume
from sheepfs.admin.transfer import foreign_files
from sheepfs.core.errors import ProtocolError, SheepError, UsageError
from sheepfs.core.metadata_export import EPOCH_GAP, Export, check_start
from sheepfs.metadata.transfer import export_metadata
from sheepfs.recovery import sources
from sheepfs.recovery.procedure import accept, import_metadata, propose_acceptance
from sheepfs.runtime.units import format_size
from sheephost.drives import host_disks
from sheephost.procedures import release_hold
from sheephost.restore.host_sources import HostSources, describe_unheard
from sheephost.restore.metadata_copies import Copies, back_up_everywhere
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage

_MEANING = """\
The cluster will go on with that. Disks and snapshots made later lose their names; their data
stays until sheepctl metadata release. Before that, run sheepctl metadata adopt: it also finds the
newest data of older disks. Ids, tokens and epochs continue beyond all that may have been used."""
_START_ALL = "systemctl start --no-block $(basename -a /etc/systemd/system/*.wants/sheepfs-*)"
_HELD = "No space is freed until all nodes are accounted for. Then run: sheepctl metadata status"
_STILL_FULL = """\
If a member stays full, name it in --etcd, or raise ETCD_QUOTA_BACKEND_BYTES in its settings."""


async def metadata_compact(arguments: Namespace) -> int:
    async with open_store(arguments) as (store, _):
        await store.make_room()
        members = await store.members()
    left = [each.line for each in (*etcd_health.alarms(members), *etcd_checks.shortages(members))]
    sizes = {member.name: member.size_bytes for member in members if member.size_bytes}
    lines = [f"etcd on {name} now takes {format_size(size)}" for name, size in sizes.items()]
    if left:
        lines += [*(f"still: {reason}" for reason in left), _STILL_FULL]
    answer(arguments, {"size_bytes": sizes, "problems": left}, "Compacted etcd", *lines)
    return 1 if left else 0


async def metadata_export(arguments: Namespace) -> int:
    path = arguments.file
    if path != foreign_files.STREAM:
        foreign_files.check_target(path, arguments.force)
    async with open_store(arguments) as (store, keys):
        export = await export_metadata(store, keys, time.time())
    data = export.encode()
    await foreign_files.write_file(path, data)
    vdis = _vdis(export)
    text = f"Exported cluster {export.name} to {path}: {len(export.keys)} keys, {vdis} disks"
    if path == foreign_files.STREAM:
        print(printable(text), file=sys.stderr)
        return 0
    facts = {
        "cluster": export.cluster,
        "file": path,
        "keys": len(export.keys),
        "vdis": vdis,
        "revision": export.revision,
        "bytes": len(data),
    }
    return answer(arguments, facts, text)


async def metadata_backup(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    if arguments.off and arguments.directory:
        raise UsageError("--off exports nothing: leave DIR out")
    async with machine.open_client(arguments) as client:
        if arguments.off:
            await expect_no_exports(client)
            return answer(arguments, {"off": True}, "No exports are expected until the next one")
        if arguments.directory:
            made, copied = await back_up(client, Path(arguments.directory)), Copies([], {})
        else:
            made, copied = await back_up_everywhere(machine, client, arguments.etcd)
    return answer(
        arguments,
        asdict(made) | asdict(copied),
        f"Exported cluster {arguments.cluster} to {made.file}: {made.keys} keys",
        *(f"Copied it to {place}" for place in copied.copies),
        *([f"etcd was restored or emptied: {made.pinned} stays"] if made.pinned else []),
    )


def _vdis(export: Export) -> int:
    return sum(key.startswith("vdis/") for key in export.keys)


async def read_export(path: str) -> Export:
    """Read and check an export, from a file or from standard input (`-`).

    Raises:
        SheepError: it cannot be read, or it is not a complete export.
    """
    try:
        with foreign_files.file_errors(path), foreign_files.open_input(path) as fd:
            async with aclosing(foreign_files.read_stream(fd)) as stream:
                parts = [await anext(stream, b"")]
                check_start(parts[0])
                parts += [data async for data in stream]
        export = Export.decode(b"".join(parts))
        return export if path == foreign_files.STREAM else with_increments(Path(path), export)
    except ProtocolError as error:
        raise SheepError(f"{path}: {error}") from error


@contextmanager
def open_directories(paths: Sequence[str]) -> Iterator[list[OfflineDirectory]]:
    """Open the data directories of stopped daemons, each once."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(OfflineDirectory.open(path))
            for path in dict.fromkeys(map(Path, paths))
        ]


async def metadata_import(arguments: Namespace) -> int:
    export = await read_export(arguments.file)
    with open_directories(arguments.data) as directories:
        refuse_older(export, Salvage(directories))
    _compare(arguments, sources.Copy(export, arguments.file))
    async with open_store(arguments) as (store, keys):
        total = sum(map(len, export.keys.values()))
        with progress("import", total) as moved:
            done = await import_metadata(store, keys, export, time.time(), moved)
    facts = {
        "cluster": export.cluster,
        "name": arguments.cluster,
        "keys": done.keys,
        "resumed": done.resumed,
        "exported": export.created,
    }
    return answer(
        arguments,
        facts,
        f"Imported cluster {arguments.cluster}: {done.keys} keys, as of {moment(export.created)}."
        " Start the daemons now.",
        _HELD,
    )


async def metadata_accept(arguments: Namespace) -> int:
    """Show the consequences and, once confirmed, continue with what etcd holds."""
    if arguments.json and not arguments.yes:
        raise UsageError("nothing was accepted: with --json, add --yes")
    async with open_session(arguments) as session:
        acceptance = await propose_acceptance(session.store, session.keys, time.time())
        await _refuse_running(session)
        export = acceptance.export
        reasons = _reasons(export, arguments.data)
        if not arguments.json:
            _print(export, reasons, bool(arguments.data))
        _compare(arguments, await sources.of_etcd(session.store, session.keys, "etcd"))
        if not arguments.yes:
            confirm(
                "Continue with the metadata in etcd, and give up all later changes to it for good?",
                "nothing was accepted",
            )
        await accept(session.store, acceptance)
    facts = {
        "cluster": export.cluster,
        "name": export.name,
        "revision": export.revision,
        "epoch": export.epoch() + EPOCH_GAP,
        "reasons": reasons,
    }
    return answer(
        arguments,
        facts,
        f"Accepted. Start the storage daemons of cluster {export.name} now. Then start all mounts"
        " again: running mounts may hold disks that etcd does not know.",
        f"With systemd, run on each host: {_START_ALL}",
        _HELD,
    )


def _compare(arguments: Namespace, chosen: sources.Copy) -> None:
    """Show the metadata that is about to be used beside this host's copies."""
    machine, export = machine_of(arguments), chosen.export
    drives = [*host_disks.all_places(machine), *map(Path, arguments.data)]
    found = HostSources(machine, export.cluster, drives)
    unheard = chosen.map.nodes.keys() - found.nodes
    if not arguments.json:
        for line in (*found.describe(chosen), *describe_unheard(export, unheard)):
            print(printable(line))
    for copy in found.newer_than(chosen):
        say(
            f"a NEWER copy is in {copy.place}. To use it: sheepctl cluster restore --from {copy.id}"
        )


async def metadata_resume(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        awaited = (await get_hold(session)).awaited
        if not awaited:
            return answer(
                arguments, {"without": []}, "The cluster is not waiting for any node: nothing to do"
            )
        nodes = f"node {', '.join(map(str, awaited))}"
        _confirm(arguments, f"Go on without {nodes}? Disks may then show older data.")
        await resume(session)
    return answer(arguments, {"without": awaited}, f"The cluster goes on without {nodes}")


async def metadata_release(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    hold, plan = await release_hold.release_hold(
        machine, terminal, where_of(arguments), can_consent=arguments.yes or not arguments.json
    )
    facts = {"released": hold.is_held, "reasons": hold.reasons}
    if plan is None:
        return answer(arguments, facts, "Unused data is already being freed: nothing to release")
    facts |= plan.content()
    if has_flag(arguments, "dry_run"):
        return answer(arguments, facts | {"released": False}, "Nothing was changed")
    return answer(arguments, facts, "Released: the nodes free unused data again")


def _confirm(arguments: Namespace, question: str) -> None:
    if arguments.json and not arguments.yes:
        raise UsageError("nothing was changed: with --json, add --yes")
    if not arguments.yes:
        confirm(question, "nothing was changed")


async def _refuse_running(session: Session) -> None:
    """Ask the daemons directly: one that saw etcd roll back keeps serving without registering."""
    cluster_map = await session.cluster_map()
    answers = await session.reports(cluster_map)
    running = [node for node, found in sorted(answers.items()) if found.answers]
    if running:
        places = ", ".join(f"node {n} at {cluster_map.nodes[n].address}" for n in running)
        raise UsageError(f"storage daemons still run ({places}): stop all of them, then accept")


def _reasons(export: Export, paths: Sequence[str]) -> list[str]:
    with open_directories(paths) as directories:
        if not directories:
            return []
        reasons = reasons_for_older(export, Salvage(directories))
        epoch = max(directory.superblock.epoch for directory in directories)
    if epoch > export.epoch():
        reasons.append(
            f"the cluster map changed later, up to epoch {epoch}: start all nodes, also those that"
            " joined since, so that they bring the newest one back"
        )
    return reasons


def _print(export: Export, reasons: list[str], looked: bool) -> None:
    print(
        f"etcd holds cluster {printable(export.name)} as of its revision {export.revision}:"
        f" {_vdis(export)} disks, epoch {export.epoch()} of the cluster map.\n{_MEANING}\n"
    )
    if reasons:
        print("The data directories show later changes:")
        for reason in reasons:
            print(f"  {printable(reason)}")
        print("Rescue that first (sheepctl rescue --list).")
        print("Or go on, and bring it back with `sheepctl metadata adopt`.")
    elif looked:
        print("These data directories show no changes that etcd lacks. Other drives may.")
    else:
        print("Add --data DIR... to check data directories for changes that etcd lacks.")

"""`sheepctl drive add`, `replace` and `remove`, which run on the host that has the drive.

Always holds:
- A drive leaves its host only after the cluster has removed its node, which the cluster refuses
  while that node has data that others lack.
- etcd keeps the place of a removed node, so a command that was interrupted finds the drive again.
- A data directory that has since passed to another node is left alone.
"""

from __future__ import annotations

import os
from argparse import Namespace
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from sheepctl.output import say
from sheepctl.terminal import Terminal, has_flag, machine_of
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import printable
from sheepfs.admin.nodes.classes import set_node_class
from sheepfs.admin.nodes.drive_states import FAILED
from sheepfs.admin.nodes.nodes import POLL_S, NodeNotFoundError, empty, remove
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.core.records import NodeRecord
from sheepfs.identity.roles import Role
from sheepfs.metadata.node_places import read_places
from sheephost.devices import encrypted_drives
from sheephost.drives import host_disks
from sheephost.drives.drive_content import erase, has_data_of, node_on, plan_erasure
from sheephost.drives.drive_conversion import header_uuid
from sheephost.drives.drive_sealing import Encryption, read_encryption, try_to_seal
from sheephost.drives.new_drive import before_mount, lacks_copies, plan_drive, prove_unneeded
from sheephost.drives.node_work import forget_nodes, node_subject, place_subject
from sheephost.drives.stopped_drive import proof_if_stopped
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.guard import approve, execute, guarded, recheck, recording
from sheephost.plan.plan import Plan
from sheephost.plan.proof import ACCEPT_LOSS, Proof
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import forget
from sheephost.restore.restored_host import continue_restore
from sheephost.system import host_plan
from sheephost.system.known_cluster import removed_nodes

ADMITTED_S = 120.0
"""How long the leader may take to put a running daemon into the cluster map."""


async def drive_add(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    check_storage_host(machine, arguments)
    async with machine.open_session(arguments) as session:
        encryption = await read_encryption(machine, session, arguments.disk)
        async with AsyncExitStack() as record:
            with exclusively(machine.setup_lock):
                former = node_on(machine, arguments.disk, session.config.cluster)
                planner = partial(_plan_addition, machine, session, arguments, encryption)
                (plan,) = await approve(Terminal(arguments), planner)
                subject = place_subject(machine, host_disks.place_for(machine, arguments.disk))
                work = await record.enter_async_context(
                    recording(
                        machine,
                        Terminal(arguments),
                        session,
                        "drive add",
                        _new_drive_words(arguments),
                        subject,
                    )
                )
                was_half_encrypted = _is_half_encrypted(machine, arguments.disk)
                try:
                    await _add(machine, session, arguments, plan)
                except (SheepError, OSError):
                    # The attempt is undone. But that undoes neither an earlier run, nor the start
                    # of an encryption, for which this may be the only record by now.
                    if work and not (work.is_resumed or was_half_encrypted):
                        with suppress(SheepError, OSError):
                            if not _is_half_encrypted(machine, arguments.disk):
                                await work.end()
                    raise
            if not arguments.dry_run:
                await _admit(machine, session, arguments, former)
        if not arguments.dry_run and (await session.cluster_map()).restore:
            await continue_restore(machine, Terminal(arguments), arguments)
    return 0


async def drive_replace(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    check_storage_host(machine, arguments)
    async with machine.open_session(arguments) as session, AsyncExitStack() as record:
        old = await find_node(machine, session, arguments.drive)
        encryption = await read_encryption(machine, session, arguments.disk)
        # The lock ends before the data moves, which takes hours.
        with exclusively(machine.setup_lock):
            former = node_on(machine, arguments.disk, session.config.cluster)
            addition, removal = await approve(
                Terminal(arguments),
                partial(_plan_addition, machine, session, arguments, encryption, old.id),
                partial(plan_removal, machine, session, arguments, old, arguments.disk),
            )
            words = [old.id, *_new_drive_words(arguments)]
            await record.enter_async_context(
                recording(
                    machine,
                    Terminal(arguments),
                    session,
                    "drive replace",
                    words,
                    node_subject(old.id),
                )
            )
            await _add(machine, session, arguments, addition)
        if not arguments.dry_run:
            new = await _admit(machine, session, arguments, former)
            _compare_classes(await session.cluster_map(), old.id, new)
            # Only now does the cluster know the new drive's room and class.
            recheck(
                removal,
                await plan_removal(machine, session, arguments, old),
                f"node {old.id} stays",
            )
        await _remove(machine, session, arguments, old, removal)
    return _report_removal(arguments, old)


async def drive_remove(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    check_storage_host(machine, arguments)
    async with machine.open_session(arguments) as session:
        try:
            old = await find_node(machine, session, arguments.drive)
        except NodeNotFoundError:
            if not (place := _unfinished_place(machine, Path(arguments.drive))):
                raise
            with exclusively(machine.setup_lock):
                await guarded(Terminal(arguments), partial(_plan_cleanup, machine, place))
            if not arguments.dry_run:
                await forget(session, subjects=[place_subject(machine, place)])
            return 0
        (plan,) = await approve(
            Terminal(arguments), partial(plan_removal, machine, session, arguments, old)
        )
        async with recording(
            machine, Terminal(arguments), session, "drive remove", [old.id], node_subject(old.id)
        ):
            await _remove(machine, session, arguments, old, plan)
    return _report_removal(arguments, old)


def _is_half_encrypted(machine: Machine, drive: Path) -> bool:
    header = host_plan.header_of(machine, drive)
    return header is not None and encrypted_drives.is_unfinished(header)


def _new_drive_words(arguments: Namespace) -> list[object]:
    """Return the arguments that describe the new drive, for the command that resumes this one."""
    device_class = ["--class", arguments.device_class] if arguments.device_class else []
    return [arguments.disk.absolute(), *device_class]


async def _add(machine: Machine, session: Session, arguments: Namespace, plan: Plan) -> None:
    """Carry out an addition. It takes over from earlier work on what the drive had."""
    if arguments.dry_run:
        await execute(Terminal(arguments), plan)
        return
    await forget(
        session, subjects=[place_subject(machine, host_disks.place_for(machine, arguments.disk))]
    )
    if plan.erases and (header := host_plan.header_of(machine, arguments.disk)):
        # Now, because the header that names a conversion is about to be replaced.
        places = await read_places(session.catalog.records)
        await forget_nodes(session, [n.id for n in places if str(header_uuid(n)) == header.uuid])
    await execute(Terminal(arguments), plan)
    await forget_nodes(session, [erasure.node for erasure in plan.erases if erasure.node])


async def _remove(
    machine: Machine, session: Session, arguments: Namespace, old: NodeRecord, plan: Plan
) -> None:
    """Carry out a removal, which makes all other work on that drive needless."""
    place = await own_place(machine, session, old)
    await execute(Terminal(arguments), plan)
    if not arguments.dry_run:
        await forget_nodes(session, [old.id])
        if place:
            await forget(session, subjects=[place_subject(machine, place)])


def check_storage_host(machine: Machine, arguments: Namespace) -> None:
    """Raise UsageError if this host cannot have drives in the cluster that the arguments name."""
    if machine.identity is not None and machine.identity.me.role is not Role.NODE:
        raise UsageError(
            "this host joined without storage: run `sheepctl leave`, then join with the command"
            " from `sheepctl cluster token` and --drive"
        )
    host_plan.check_host(machine, needs_etcd=False)
    host_disks.refuse_other_cluster(machine, arguments.etcd, arguments.cluster)


async def _plan_addition(
    machine: Machine,
    session: Session,
    arguments: Namespace,
    encryption: Encryption,
    old: int | None = None,
) -> Plan:
    """Return the plan for the new drive `arguments.disk`, which may replace the node `old`."""
    drive = arguments.disk
    place = host_disks.place_for(machine, drive)
    *prepare, start = host_disks.disk_steps(machine, drive, arguments.device_class or "")
    members = (await session.cluster_map()).nodes
    if old is not None and old in members:
        note, node = (
            host_disks.note_replacement(machine, place, old),
            node_on(machine, drive, session.config.cluster),
        )
        if node == old:
            raise UsageError(f"{drive} is the drive of node {old}: name the new drive")
        if node in members and not note.is_done():
            raise UsageError(
                f"{drive} is already node {node}: name the new drive. To add none, run"
                f" `sheepctl drive remove {old}`"
            )
        prepare.append(note)
    removed = await removed_nodes(session)
    cluster, is_urgent = session.config.cluster, await lacks_copies(session)
    plan = await plan_drive(
        machine, drive, place, cluster, removed, encryption, is_urgent=is_urgent
    )
    first = [
        *prove_unneeded(plan, session, ACCEPT_LOSS),
        *before_mount(machine, drive, plan, encryption),
    ]
    return replace(plan, steps=[*first, *prepare, *plan.steps, start])


async def _admit(
    machine: Machine, session: Session, arguments: Namespace, former: int | None
) -> int:
    """Return the new drive's node once the cluster uses it. `former` was on the drive before."""
    drive, device_class = arguments.disk, arguments.device_class
    node = await wait_admitted(machine, session, host_disks.place_for(machine, drive))
    found = (await session.cluster_map()).nodes[node].device_class
    if device_class:
        # The daemon's option counts from its first moment, but only this outlasts a reinstall.
        found = await set_node_class(session, node, device_class)
    host_disks.repeat_failed_export(machine)
    await try_to_seal(machine, session)
    data = "keeps the data that it has" if node == former else "gets its share of the data"
    print(f"{drive} is in the cluster as node {node}, of class {found}. It {data}.")
    return node


def _compare_classes(found: ClusterMap, old: int, new: int) -> None:
    """Warn if a new drive cannot take the old one's data, because disks keep to their class."""
    if old not in found.nodes or not (found.hot_class or found.chosen_classes):
        return
    if (needed := found.nodes[old].device_class) != found.nodes[new].device_class:
        say(
            f"the old drive had the class {needed}, and disks of that class will not use the new"
            f" one. If its class is wrong: sheepctl node class {new} {needed}"
        )


async def wait_admitted(machine: Machine, session: Session, place: Path) -> int:
    """Return the node at a data directory once the cluster map has it."""
    node = node_on(machine, place, session.config.cluster)
    with trio.move_on_after(ADMITTED_S):
        while node is not None:
            known = (await session.cluster_map()).nodes.get(node)
            if known and known.state is not NodeState.DOWN:
                return node
            await trio.sleep(POLL_S)
    raise TerminalError(
        f"{host_plan.unit_of(place)} runs, but the cluster does not use it yet: see `sheepctl"
        " status`, and run this command again"
    )


async def find_node(machine: Machine, session: Session, name: str) -> NodeRecord:
    """Return this host's node with a number, serial number, device or directory (UsageError)."""
    places, host = await read_places(session.catalog.records), machine.name()
    found = [each for each in places if name == str(each.id)]
    found = found or [each for each in places if name and name == each.serial]
    if found and all(each.host != host for each in found):
        raise UsageError(
            f"the drive of node {found[0].id} is in {found[0].host}: run this command there. If"
            f" that host is dead: sheepctl host remove {found[0].host}"
        )
    own = [each for each in found or places if each.host == host]
    found = own if found else [each for each in own if _is_at(machine, each, Path(name))]
    if not found:
        raise NodeNotFoundError(
            f"this host has no drive {excerpt(name)}: give its NODE from `sheepctl drive list`"
        )
    members = (await session.cluster_map()).nodes
    current = [each for each in found if each.id in members]
    if len(current) > 1:
        nodes = " and ".join(str(each.id) for each in current)
        raise UsageError(f"{excerpt(name)} fits nodes {nodes}: give the node's number")
    return max(current or found, key=lambda each: each.id)


def _is_at(machine: Machine, node: NodeRecord, path: Path) -> bool:
    # Not by the recorded device: after a boot, that name may belong to another drive.
    place = host_disks.place_of(machine, node)
    if path.absolute() in (place, Path(node.directory)):
        return True
    if place is None:
        return False
    return host_plan.is_used(machine, path, place) or host_plan.listed_places(machine, path).get(
        place, False
    )


def _unfinished_place(machine: Machine, drive: Path) -> Path | None:
    """Return the data directory of a drive that was set up here, but whose node never ran here."""
    place = host_disks.place_for(machine, drive)
    is_listed = host_plan.listed_places(machine, drive).get(place)
    if not (is_listed or host_plan.is_used(machine, drive, place) or drive.absolute() == place):
        return None
    return place if place in host_disks.all_places(machine) else None


async def _plan_cleanup(machine: Machine, place: Path) -> Plan:
    return Plan(
        [host_disks.stop_daemon(machine, place), host_disks.release_place(machine, place)],
        warnings=[f"{place} has a node's data."] if host_plan.has_node(place) else [],
        notes=[f"The cluster knows no node at {place}. Nothing there is erased."],
        refusals=[f"the node at {place} is running"]
        if host_plan.is_running(machine, place)
        else [],
    )


async def plan_removal(
    machine: Machine,
    session: Session,
    arguments: Namespace,
    old: NodeRecord,
    successor: Path | None = None,
) -> Plan:
    """Return the plan for taking a drive out, after the drive `successor` has been added."""
    view = await ClusterView.read(session)
    plan = Plan([Step(f"remove node {old.id}", lambda: None, lambda: True)])
    if old.id in view.map.nodes:
        is_new = (
            successor and node_on(machine, successor, session.config.cluster) not in view.running
        )
        plan = await _plan_node(
            machine, view.with_successor(old.id) if is_new else view, arguments, old.id
        )
    place = await own_place(machine, session, old)
    if place is None or (successor and host_disks.place_for(machine, successor) == place):
        return plan
    steps = [*plan.steps, host_disks.stop_daemon(machine, place)]
    if _is_left_behind(machine, place, old):
        # After the node's removal, so that the rebuild of a failed drive does not wait for it.
        steps.append(Proof(session, [old.id], "remove").step)
        steps.append(Step(f"delete the files in {place}", partial(erase, machine, place)))
        files = plan_erasure(machine, place)
        notes = [*plan.notes, f"Its files in {place} will be deleted.", *files.notes]
        plan = replace(plan, erases=files.erases, notes=notes)
    return replace(plan, steps=[*steps, host_disks.release_place(machine, place)])


async def _plan_node(machine: Machine, view: ClusterView, arguments: Namespace, node: int) -> Plan:
    """Return the cluster's part in the removal of a drive."""
    plan, hints = await view.plan_removal([node]), []
    accept_loss = has_flag(arguments, "accept_loss")
    give_up = partial(remove, view.session, node, accept_loss=accept_loss)
    steps = [Step(f"remove node {node}", give_up)]
    effect = "The node is down, so its data has one copy fewer until other drives have rebuilt it."
    if view.up([node]):
        drain = partial(_drain, view.session, node)
        steps.insert(0, Step(f"move the data of node {node} to other drives", drain))
        effect = "Its data moves to other drives first, which can take hours."
        failed = (other.node for other in view.drives.values() if other.state == FAILED)
        hints = [f"Node {n} has failed: did you mean that one?" for n in failed if n != node]
    elif proof := await proof_if_stopped(machine, view, [node], "remove"):
        steps.insert(0, proof.step)
    if plan.refusals:
        needed = f"the drive of node {node} is still needed: {'; '.join(plan.refusals)}"
        return Plan(refusals=[". ".join([needed, *hints[:1]])])
    leaves = f"Node {node} will leave the cluster for good, with {view.drives[node].label}."
    return replace(plan, steps=steps, warnings=[leaves, effect], notes=hints)


async def _drain(session: Session, node: int) -> None:
    await empty(session, await session.cluster_map(), [node])


async def own_place(machine: Machine, session: Session, old: NodeRecord) -> Path | None:
    """Return a node's data directory; None if it has none here, or another node has it now."""
    if (place := host_disks.place_of(machine, old)) is None:
        return None
    gone = {old.id, *await removed_nodes(session)}
    others = (each for each in await read_places(session.catalog.records) if each.id not in gone)
    # The drive is read only if the records leave a doubt, because a failed drive may hang.
    is_shared = any(
        each.host == old.host and host_disks.place_of(machine, each) == place for each in others
    )
    return place if not is_shared or has_data_of(machine, place, old) else None


def _is_left_behind(machine: Machine, place: Path, old: NodeRecord) -> bool:
    """Return whether a node's files are on the host's own file system, where they would stay."""
    return not (host_plan.is_mounted(machine, place) or os.path.islink(place)) and has_data_of(
        machine, place, old
    )


def _report_removal(arguments: Namespace, old: NodeRecord) -> int:
    if not arguments.dry_run:
        serial = f" (serial {old.serial})" if old.serial else ""
        print(printable(f"Node {old.id} is removed. sheepfs no longer uses its drive{serial}."))
    return 0

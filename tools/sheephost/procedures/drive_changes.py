"""`sheepctl drive add`, `replace` and `remove`, which run on the host that has the drive.

Always holds:
- A drive leaves its host only after the cluster has removed its node, which the cluster refuses
  while that node has data that others lack.
- etcd keeps the place of a removed node, so a command that was interrupted finds the drive again.
- A data directory that has since passed to another node is left alone.
"""

from __future__ import annotations

import os
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.classes import set_node_class
from sheepfs.admin.nodes.drive_states import FAILED
from sheepfs.admin.nodes.nodes import NodeNotFoundError, empty, remove
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.metadata.node_places import read_places
from sheepfs.runtime.feedback import note
from sheephost.devices import encrypted_drives
from sheephost.drives import host_disks
from sheephost.drives.drive_content import erase, has_data_of, node_on, plan_erasure
from sheephost.drives.drive_conversion import header_uuid
from sheephost.drives.drive_sealing import Encryption, read_encryption, try_to_seal
from sheephost.drives.host_nodes import check_storage_host, find_node, own_place, wait_admitted
from sheephost.drives.new_drive import before_mount, lacks_copies, plan_drive, prove_unneeded
from sheephost.drives.node_work import forget_nodes, node_subject, place_subject
from sheephost.drives.stopped_drive import proof_if_stopped
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.guard import approve, execute, guarded, recheck, recording
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.proof import ACCEPT_LOSS, Proof
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import forget
from sheephost.restore.restored_host import continue_restore
from sheephost.system import host_plan
from sheephost.system.known_cluster import removed_nodes


class NewDrive(NamedTuple):
    """A device or a directory. With an empty `device_class`, its daemon chooses the class."""

    path: Path
    device_class: str = ""

    @property
    def words(self) -> list[object]:
        """The arguments that describe it, for the command that resumes this one."""
        device_class = ["--class", self.device_class] if self.device_class else []
        return [self.path.absolute(), *device_class]


class Changed(NamedTuple):
    """The node that has joined, and the one that has left. A dry run has neither."""

    added: int | None = None
    removed: NodeRecord | None = None


async def add_drive(machine: Machine, operator: Operator, where: Where, new: NewDrive) -> Changed:
    """Give a drive a node in the cluster. Raises SheepError."""
    check_storage_host(machine, where)
    async with machine.open_session(where) as session:
        encryption = await read_encryption(machine, session, new.path)
        async with AsyncExitStack() as record:
            with exclusively(machine.setup_lock):
                former = node_on(machine, new.path, session.config.cluster)
                planner = partial(_plan_addition, machine, session, new, encryption)
                (plan,) = await approve(operator, planner)
                subject = place_subject(machine, host_disks.place_for(machine, new.path))
                work = await record.enter_async_context(
                    recording(machine, operator, session, "drive add", new.words, subject)
                )
                was_half_encrypted = _is_half_encrypted(machine, new.path)
                try:
                    await _add(machine, operator, session, new.path, plan)
                except (SheepError, OSError):
                    # The attempt is undone. But that undoes neither an earlier run, nor the start
                    # of an encryption, for which this may be the only record by now.
                    if work and not (work.is_resumed or was_half_encrypted):
                        with suppress(SheepError, OSError):
                            if not _is_half_encrypted(machine, new.path):
                                await work.end()
                    raise
            if operator.is_dry_run:
                return Changed()
            node = await _admit(machine, operator, session, new, former)
        if (await session.cluster_map()).restore:
            await continue_restore(machine, operator, where)
    return Changed(added=node)


async def replace_drive(
    machine: Machine, operator: Operator, where: Where, name: str, new: NewDrive
) -> Changed:
    """Add a drive, and then remove the one that `find_node` finds by `name`. Raises SheepError."""
    check_storage_host(machine, where)
    async with machine.open_session(where) as session, AsyncExitStack() as record:
        old = await find_node(machine, session, name)
        encryption = await read_encryption(machine, session, new.path)
        plan_old = partial(plan_removal, machine, session, old, accepts_loss=operator.accepts_loss)
        # The lock ends before the data moves, which takes hours.
        with exclusively(machine.setup_lock):
            former = node_on(machine, new.path, session.config.cluster)
            plan_new = partial(_plan_addition, machine, session, new, encryption, old.id)
            addition, removal = await approve(operator, plan_new, partial(plan_old, new.path))
            words, subject = [old.id, *new.words], node_subject(old.id)
            await record.enter_async_context(
                recording(machine, operator, session, "drive replace", words, subject)
            )
            await _add(machine, operator, session, new.path, addition)
        if not operator.is_dry_run:
            node = await _admit(machine, operator, session, new, former)
            _compare_classes(await session.cluster_map(), old.id, node)
            # Only now does the cluster know the new drive's room and class.
            recheck(removal, await plan_old(), f"node {old.id} stays")
        await _remove(machine, operator, session, old, removal)
    return Changed() if operator.is_dry_run else Changed(node, old)


async def remove_drive(machine: Machine, operator: Operator, where: Where, name: str) -> Changed:
    """Take out the drive that `find_node` finds, or undo a half-done addition (SheepError)."""
    check_storage_host(machine, where)
    async with machine.open_session(where) as session:
        try:
            old = await find_node(machine, session, name)
        except NodeNotFoundError:
            if not (place := _unfinished_place(machine, Path(name))):
                raise
            with exclusively(machine.setup_lock):
                await guarded(operator, partial(_plan_cleanup, machine, place))
            if not operator.is_dry_run:
                await forget(session, subjects=[place_subject(machine, place)])
            return Changed()
        planner = partial(plan_removal, machine, session, old, accepts_loss=operator.accepts_loss)
        (plan,) = await approve(operator, planner)
        subject = node_subject(old.id)
        async with recording(machine, operator, session, "drive remove", [old.id], subject):
            await _remove(machine, operator, session, old, plan)
    return Changed() if operator.is_dry_run else Changed(removed=old)


def _is_half_encrypted(machine: Machine, drive: Path) -> bool:
    header = host_plan.header_of(machine, drive)
    return header is not None and encrypted_drives.is_unfinished(header)


async def _add(
    machine: Machine, operator: Operator, session: Session, drive: Path, plan: Plan
) -> None:
    """Carry out an addition. It takes over from earlier work on what the drive had."""
    if operator.is_dry_run:
        await execute(operator, plan)
        return
    await forget(session, subjects=[place_subject(machine, host_disks.place_for(machine, drive))])
    if plan.erases and (header := host_plan.header_of(machine, drive)):
        # Now, because the header that names a conversion is about to be replaced.
        places = await read_places(session.catalog.records)
        await forget_nodes(session, [n.id for n in places if str(header_uuid(n)) == header.uuid])
    await execute(operator, plan)
    await forget_nodes(session, [erasure.node for erasure in plan.erases if erasure.node])


async def _remove(
    machine: Machine, operator: Operator, session: Session, old: NodeRecord, plan: Plan
) -> None:
    """Carry out a removal, which makes all other work on that drive needless."""
    place = await own_place(machine, session, old)
    await execute(operator, plan)
    if not operator.is_dry_run:
        await forget_nodes(session, [old.id])
        if place:
            await forget(session, subjects=[place_subject(machine, place)])


async def _plan_addition(
    machine: Machine, session: Session, new: NewDrive, encryption: Encryption, old: int = 0
) -> Plan:
    """Return the plan for a new drive, which may replace the node `old`."""
    drive, device_class = new
    place = host_disks.place_for(machine, drive)
    *prepare, start = host_disks.disk_steps(machine, drive, device_class)
    members = (await session.cluster_map()).nodes
    if old and old in members:
        mark = host_disks.note_replacement(machine, place, old)
        node = node_on(machine, drive, session.config.cluster)
        if node == old:
            raise UsageError(f"{drive} is the drive of node {old}: name the new drive")
        if node in members and not mark.is_done():
            raise UsageError(
                f"{drive} is already node {node}: name the new drive. To add none, run"
                f" `sheepctl drive remove {old}`"
            )
        prepare.append(mark)
    removed = await removed_nodes(session)
    cluster, is_urgent = session.config.cluster, await lacks_copies(session)
    plan = await plan_drive(
        machine, drive, place, cluster, removed, encryption, is_urgent=is_urgent
    )
    first = prove_unneeded(plan, session, ACCEPT_LOSS)
    first += before_mount(machine, drive, plan, encryption)
    return replace(plan, steps=[*first, *prepare, *plan.steps, start])


async def _admit(
    machine: Machine, operator: Operator, session: Session, new: NewDrive, former: int | None
) -> int:
    """Return the new drive's node once the cluster uses it. `former` was on the drive before."""
    drive, device_class = new
    node = await wait_admitted(machine, session, host_disks.place_for(machine, drive))
    found = (await session.cluster_map()).nodes[node].device_class
    if device_class:
        # The daemon's option counts from its first moment, but only this outlasts a reinstall.
        found = await set_node_class(session, node, device_class)
    host_disks.repeat_failed_export(machine)
    await try_to_seal(machine, session)
    data = "keeps the data that it has" if node == former else "gets its share of the data"
    operator.tell(f"{drive} is in the cluster as node {node}, of class {found}. It {data}.")
    return node


def _compare_classes(found: ClusterMap, old: int, new: int) -> None:
    """Warn if a new drive cannot take the old one's data, because disks keep to their class."""
    if old not in found.nodes or not (found.hot_class or found.chosen_classes):
        return
    if (needed := found.nodes[old].device_class) != found.nodes[new].device_class:
        note(
            f"the old drive had the class {needed}, and disks of that class will not use the new"
            f" one. If its class is wrong: sheepctl node class {new} {needed}"
        )


def _unfinished_place(machine: Machine, drive: Path) -> Path | None:
    """Return the data directory of a drive that was set up here, but whose node never ran here."""
    place = host_disks.place_for(machine, drive)
    is_listed = host_plan.listed_places(machine, drive).get(place)
    if not (is_listed or host_plan.is_used(machine, drive, place) or drive.absolute() == place):
        return None
    return place if place in host_disks.all_places(machine) else None


async def _plan_cleanup(machine: Machine, place: Path) -> Plan:
    is_running = host_plan.is_running(machine, place)
    return Plan(
        [host_disks.stop_daemon(machine, place), host_disks.release_place(machine, place)],
        warnings=[f"{place} has a node's data."] if host_plan.has_node(place) else [],
        notes=[f"The cluster knows no node at {place}. Nothing there is erased."],
        refusals=[f"the node at {place} is running"] if is_running else [],
    )


async def plan_removal(
    machine: Machine,
    session: Session,
    old: NodeRecord,
    successor: Path | None = None,
    *,
    accepts_loss: bool,
) -> Plan:
    """Return the plan for taking a drive out, after the drive `successor` has been added."""
    view = await ClusterView.read(session)
    plan = Plan([Step(f"remove node {old.id}", lambda: None, lambda: True)])
    if old.id in view.map.nodes:
        if successor and node_on(machine, successor, session.config.cluster) not in view.running:
            view = view.with_successor(old.id)
        plan = await _plan_node(machine, view, old.id, accepts_loss)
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


async def _plan_node(machine: Machine, view: ClusterView, node: int, accepts_loss: bool) -> Plan:
    """Return the cluster's part in the removal of a drive."""
    plan, hints = await view.plan_removal([node]), []
    give_up = partial(remove, view.session, node, accept_loss=accepts_loss)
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


def _is_left_behind(machine: Machine, place: Path, old: NodeRecord) -> bool:
    """Return whether a node's files are on the host's own file system, where they would stay."""
    is_elsewhere = host_plan.is_mounted(machine, place) or os.path.islink(place)
    return not is_elsewhere and has_data_of(machine, place, old)

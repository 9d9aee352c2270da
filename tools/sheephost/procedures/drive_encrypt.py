"""`sheepctl drive encrypt`: remove a plain drive's node, and add the same drive again, encrypted.

Always holds:
- The drive is erased only after the cluster has removed its node, and only if no data is lost or
  out of reach at that moment.
- Data that is left without redundancy is verified before the node stops. Whatever has lost its
  redundancy since then is verified before the node is removed, and before its drive is erased.
- A node is stopped or removed only if the cluster was found well after this command took the turn.
- The turn is that of `sheepctl host restart`, so no other host restarts or converts meanwhile. It
  is also the record of unfinished work: after a failure or a kill, it stays until a run succeeds.
  Only a run that fails while the old node serves as before frees it too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.classes import set_node_class
from sheepfs.admin.nodes.drive_states import FAILED, HANGING
from sheepfs.admin.nodes.node_groups import holding
from sheepfs.admin.nodes.nodes import NodeNotFoundError, empty, remove
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import NodeRecord, NodeWish
from sheepfs.core.security_records import PLAIN
from sheepfs.metadata.node_places import read_places
from sheepfs.metadata.node_racks import change_racks
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.runtime.feedback import note
from sheepfs.runtime.feedback import steps as counted
from sheephost.devices import encrypted_drives
from sheephost.drives import conversion_check, drive_conversion, host_disks
from sheephost.drives.drive_conversion import header_uuid
from sheephost.drives.drive_sealing import Encryption, read_encryption, try_to_seal
from sheephost.drives.host_nodes import check_storage_host, find_node, own_place, wait_admitted
from sheephost.drives.new_drive import plan_encryption, unsaved_key_warning
from sheephost.drives.node_work import node_subject
from sheephost.machine.locks import exclusively_async, lock_file, try_to_lock
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.guard import approve, execute
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Step, do_pending
from sheephost.plan.unfinished import LAST_WORD_S
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.system import host_plan
from sheephost.system.known_cluster import removed_nodes
from sheephost.system.restart_check import check_restart
from sheephost.system.restart_turn import Turn

POLL_S = 2.0
STEADY_S = 5.0
"""How long the cluster must stay well at the end. Health may take this long to notice (I20)."""
VOTED_OUT_S = 120.0
NO_PROGRESS_S = 3600.0
"""The wait for the new node's data ends after so long without progress."""
NOTE_EVERY_S = 60.0
_SEE_STATUS = "See `sheepctl cluster status`"


class Encrypted(NamedTuple):
    """The drive's node before and after, and the plan that led there.

    Attributes:
        new_node: None in a dry run; the same as `node` if the drive was encrypted already.
    """

    node: int
    new_node: int | None
    plan: Plan


async def encrypt_drive(machine: Machine, operator: Operator, where: Where, name: str) -> Encrypted:
    """Encrypt the drive that `find_node` finds by `name`, or finish that. Raises SheepError."""
    check_storage_host(machine, where)
    async with machine.open_session(where) as session:
        encryption = await read_encryption(machine, session, None)
        if not encryption.is_required:
            raise UsageError("turn encryption on first: sheepctl cluster security --encrypt")
        old = await _find_old_node(machine, session, name)
        if not old.encryption:
            raise UsageError(f"an older version runs node {old.id}: sheepctl host restart")
        if old.encryption != PLAIN:
            return Encrypted(old.id, old.id, Plan())
        conversion = Conversion(machine, session, where, old, encryption)
        try:
            (plan,) = await approve(operator, conversion.plan)
        except SheepError:
            if not operator.is_dry_run:
                await conversion.free_abandoned_turn()
            raise
        if operator.is_dry_run:
            await execute(operator, plan)
            return Encrypted(old.id, None, plan)
        async with conversion.running():
            await execute(operator, plan)
    for warning in unsaved_key_warning(encryption):
        note(warning)
    return Encrypted(old.id, conversion.new_node, plan)


async def _find_old_node(machine: Machine, session: Session, name: str) -> NodeRecord:
    """Like `find_node`. For a drive whose conversion has begun, it returns the former node."""
    places = await read_places(session.catalog.records)
    former = {header_uuid(old).hex: old for old in places if old.host == machine.name()}
    try:
        found = await find_node(machine, session, name)
    except NodeNotFoundError:
        header = host_plan.header_of(machine, Path(name))
        if not (header and (old := former.get(header.uuid.replace("-", "")))):
            raise
        return old
    return former.get(found.encryption, found)


class Conversion:
    """One run of the procedure. Its plan starts from wherever an earlier run has ended.

    Attributes:
        new_node: the node on the encrypted drive, once the cluster uses it.
    """

    def __init__(
        self,
        machine: Machine,
        session: Session,
        where: Where,
        old: NodeRecord,
        encryption: Encryption,
    ) -> None:
        self._machine = machine
        self._session, self._where = session, where
        self._old, self._encryption = old, encryption
        subject = node_subject(old.id)
        self._turn = Turn(
            session, old.host, subject, command="drive encrypt", arguments=[old.id], subject=subject
        )
        self._proof = Proof(session, [old.id], "encrypt", "The drive is not erased")
        self.new_node: int | None = None

    async def plan(self) -> Plan:
        """Look at the cluster and the drive, and change nothing. Raises SheepError."""
        machine, session, old = self._machine, self._session, self._old
        if (holder := await self._turn.holder()) and not self._turn.is_mine(holder):
            return Plan(refusals=[holder.unfinished])
        take = Step("keep other hosts from restarting or converting", self._keep_turn)
        finish = Step("wait until the new node has its data", self._finish)
        view, removed = await ClusterView.read(session), await removed_nodes(session)
        if new := await self._successor():
            gone = f"the drive became node {new.id}, which was removed too"
            return Plan([take, finish], refusals=[gone] if new.id in removed else [])

        place = await own_place(machine, session, old)
        # Before the drive is read, because a broken one may hang.
        if (drive := view.drives.get(old.id)) and drive.state in (FAILED, HANGING):
            advice = f"sheepctl drive replace {old.id} DEVICE"
            return Plan(refusals=[f"the drive of node {old.id} is broken. Replace it: {advice}"])
        device = drive_conversion.find_device(machine, old, place, is_removed=old.id in removed)
        if old.id not in removed:
            departure = await self._plan_departure(view, place)
        else:
            is_intact = not host_plan.header_of(machine, device)
            departure = Plan(refusals=await self._reasons_to_keep(view) if is_intact else [])
        erasure = self._plan_erasure(device, place)
        start = Step(f"start a new node on {device}", partial(_start, machine, device, place))
        return replace(
            erasure,
            steps=[take, *departure.steps, *erasure.steps, _on_host(machine, start), finish],
            warnings=departure.warnings,
            notes=[*erasure.notes, *departure.notes],
            refusals=[*departure.refusals, *erasure.refusals],
        )

    async def _successor(self) -> NodeRecord | None:
        places = await read_places(self._session.catalog.records)
        found = [place for place in places if place.encryption == header_uuid(self._old).hex]
        return max(found, key=lambda place: place.id, default=None)

    async def _plan_departure(self, view: ClusterView, place: Path | None) -> Plan:
        """Return the plan for taking the old node out of the cluster."""
        node = self._old.id
        if place is None or node not in view.map.nodes:
            return Plan(refusals=[f"node {node} is not in the cluster, or not set up on this host"])
        wish = await _wish_of(self._session, node)
        lasting, passing = await conversion_check.find_obstacles(view, node)
        # A run that resumes must not refuse the recovery that its first run has caused.
        is_resumed = wish.leaves or node not in view.running
        if obstacles := lasting or ([] if is_resumed else passing):
            return Plan(refusals=[self._not_now(view, obstacles[0])])

        steps = []
        if wish.device_class:
            steps.append(host_disks.set_class(self._machine, place, wish.device_class))
        if conversion_check.why_no_drain(view, node):
            plan = await conversion_check.plan_absence(view, node)
            steps.append(self._proof.step)
            steps.append(Step(f"stop and remove node {node}", partial(self._drop, place)))
        else:
            plan = Plan(warnings=["Its data moves to other drives first, which can take hours."])
            drain = partial(empty, self._session, view.map, [node])
            steps.append(Step(f"move the data of node {node} to other drives", drain))
            steps.append(Step(f"remove node {node}", self._remove))
        notes = ["The drive then joins as a new node, with another number."]
        if (report := view.statuses.get(node)) and report.quarantined:
            notes.append(f"The {report.quarantined} objects in its quarantine are erased too.")
        if wish.has_weight:
            notes.append(f"Its weight of {wish.weight:g} is not kept: set it again afterwards.")
        return replace(plan, steps=steps, notes=notes)

    async def _reasons_to_keep(self, view: ClusterView) -> list[str]:
        kept = f"the drive of node {self._old.id} is not erased, since a rescue may need it"
        return [f"{kept}: {damage}" for damage in (await conversion_check.find_damage(view))[:1]]

    async def _check_unneeded(self) -> None:
        if reasons := await self._reasons_to_keep(await ClusterView.read(self._session)):
            raise TerminalError(reasons[0])

    def _not_now(self, view: ClusterView, obstacle: str) -> str:
        node = self._old.id
        said = f"the cluster cannot spare node {node} now: {obstacle}. {_SEE_STATUS}"
        if node in view.running:
            return said
        return f"{said}. Node {node} still has its data: systemctl start {self._old.unit}"

    def _plan_erasure(self, device: Path, place: Path | None) -> Plan:
        """Return the plan that leaves an empty, encrypted file system on the drive."""
        machine = self._machine
        header = host_plan.header_of(machine, device)
        if header and not encrypted_drives.is_unfinished(header):
            return Plan()
        what = "its encryption is unfinished" if header else f"the data of node {self._old.id}"
        if host_plan.needs_format(machine, device):
            what = "it has no file system any more, but may have other data"
        has_data = not (header or host_plan.needs_format(machine, device))
        node = self._old.id if has_data else 0
        plan = plan_encryption(
            machine, device, self._encryption, what, is_harmless=bool(header), node=node
        )
        steps = [_on_host(machine, host_disks.stop_daemon(machine, place))] if place else []
        if has_data:
            steps.append(self._proof.step)
        if not header:
            give_up = partial(drive_conversion.give_up_file_system, machine, device, self._old)
            title = f"unmount {device}, and give it a LUKS header"
            steps.append(_on_host(machine, Step(title, give_up), check=self._check_unneeded))
        if place:
            title = f"remove its old line from {machine.fstab}"
            steps.append(_on_host(machine, Step(title, partial(host_plan.unlist, machine, place))))
        encrypt = partial(self._encrypt, device)
        steps.append(_on_host(machine, Step(f"overwrite and encrypt {device}", encrypt)))
        mounts = drive_conversion.other_mounts(machine, device, place)
        refusals = [f"{device} is also mounted at {path}: unmount that first" for path in mounts]
        return replace(plan, steps=steps, refusals=[*plan.refusals, *refusals])

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep the turn once a step has taken it, and free it on success. Raises SheepError."""
        with lock_file(self._machine.encrypt_lock) as lock:
            if not try_to_lock(lock):
                raise TerminalError("`sheepctl drive encrypt` is running on this host already")
            async with self._turn.running():
                try:
                    yield
                except BaseException:
                    await self._free_turn_if_unchanged()
                    raise

    async def free_abandoned_turn(self) -> None:
        """Free the turn of an earlier run that was killed before it had changed anything."""
        with suppress(SheepError, OSError), lock_file(self._machine.encrypt_lock) as lock:
            if try_to_lock(lock):
                await self._free_turn_if_unchanged()

    async def _free_turn_if_unchanged(self) -> None:
        """The turn stays if it cannot be shown that the old node serves as before."""
        session, node = self._session, self._old.id
        with trio.move_on_after(LAST_WORD_S, shield=True), suppress(SheepError):
            holder = await self._turn.holder()
            if holder is None or not self._turn.is_mine(holder):
                return
            is_running = node in (await ClusterView.read(session)).running
            if is_running and not (await _wish_of(session, node)).leaves:
                await self._turn.end()

    async def _keep_turn(self) -> None:
        if not await self._turn.take():
            holder = await self._turn.holder()
            raise TerminalError(holder.unfinished if holder else "another host was quicker")

    async def _wait_until_spare(self) -> None:
        """Wait for the end of any recovery. Raises TerminalError if the node is needed."""
        node, told = self._old.id, ""
        while True:
            await self._keep_turn()
            view = await ClusterView.read(self._session)
            lasting, passing = await conversion_check.find_obstacles(view, node)
            if lasting:
                raise TerminalError(f"node {node} stays, because {lasting[0]}")
            if not passing:
                break
            if not told:
                note(told := f"waiting: {passing[0]}")
            await trio.sleep(POLL_S)
        # A disk with one copy may have been made since the plan was shown.
        if refusals := (await conversion_check.plan_absence(view, node)).refusals:
            raise TerminalError(refusals[0])

    async def _remove(self) -> None:
        await self._wait_until_spare()
        await self._proof()
        await remove(self._session, self._old.id)

    async def _drop(self, place: Path) -> None:
        """Remove the node with its copies. The cluster allows that only while the node is down."""
        unit = f"{host_plan.unit_of(place)}.service"
        try:
            await self._wait_until_spare()
            # It stays enabled: after a power cut, the node comes back by itself.
            await trio.to_thread.run_sync(self._machine.run, "systemctl", "stop", unit)
            await self._wait_voted_out()
            await self._remove()
        except BaseException:
            # Its data is intact, and another node may have failed meanwhile.
            with suppress(TerminalError):
                self._machine.run("systemctl", "start", "--no-block", unit)
            raise

    async def _wait_voted_out(self) -> None:
        with trio.move_on_after(VOTED_OUT_S):
            while True:
                node = (await self._session.cluster_map()).nodes.get(self._old.id)
                if node is None or node.state is NodeState.DOWN:
                    return
                await trio.sleep(POLL_S)
        raise TerminalError(f"node {self._old.id} stays, because no leader has noticed its stop")

    def _encrypt(self, device: Path) -> None:
        header, uuid = host_plan.header_of(self._machine, device), str(header_uuid(self._old))
        if header is None or header.uuid != uuid:
            raise UsageError(f"{device} has other content than the plan showed, and is left alone")
        keyring = self._encryption.keyring
        encrypted_drives.encrypt(
            self._machine, device, header, keyring, uuid, trio.from_thread.check_cancelled
        )

    async def _finish(self) -> None:
        session, new = self._session, await self._successor()
        if new is None or (place := host_disks.place_of(self._machine, new)) is None:
            raise TerminalError(f"no node has started on the encrypted drive. {_SEE_STATUS}")
        self.new_node = await wait_admitted(self._machine, session, place)
        await _inherit(self._machine, session, self._old.id, new.id, place)
        host_disks.repeat_failed_export(self._machine)
        await try_to_seal(self._machine, session)
        # A site may convert all its drives between two hourly exports.
        await copy_to_drives(self._machine, self._where)
        await _wait_well(self._machine, session, new.id)
        if damage := await conversion_check.find_damage(await ClusterView.read(session)):
            raise TerminalError(f"the drive is encrypted, and is node {new.id}. But {damage[0]}")


def _on_host(
    machine: Machine, step: Step, check: Callable[[], Awaitable[None]] | None = None
) -> Step:
    """Wrap a step that changes this host. It runs in a thread, so that the lease is renewed.

    `check` may raise. It is called under the host's lock, because the wait for that can be long.
    """

    async def locked() -> None:
        async with exclusively_async(machine.setup_lock):
            if check:
                await check()
            await trio.to_thread.run_sync(step.do)

    return step._replace(do=locked)


def _start(machine: Machine, device: Path, former_place: Path | None) -> None:
    """Do what `drive add` does. At its former place, the drive keeps its daemon's settings."""
    settings = host_disks.settings_of(machine, host_disks.place_for(machine, device, former_place))
    before = host_disks.listen_address(settings)
    do_pending(host_disks.disk_steps(machine, device, preferred=former_place))
    if (address := host_disks.listen_address(settings)) != before:
        note(f"the new node has another port, which the firewall must allow: {address}")


async def _wish_of(session: Session, node: int) -> NodeWish:
    return await session.catalog.records.get(session.keys.wish(node), NodeWish) or NodeWish(node)


async def _wanted_rack(session: Session, node: int) -> str:
    record = await session.catalog.records.get(f"{session.keys.racks}{node}", RackRecord)
    return record.wanted if record else ""


async def _inherit(machine: Machine, session: Session, old: int, new: int, place: Path) -> None:
    """Give a new node the class and rack that were chosen for the old one, if it has none."""
    # etcd forgets the class of a removed node, so the plan has put it into the daemon's settings.
    device_class = host_disks.class_of(machine, place)
    if device_class and not (await _wish_of(session, new)).device_class:
        await set_node_class(session, new, device_class)
    rack = await _wanted_rack(session, old)
    if rack and not await _wanted_rack(session, new):
        await change_racks(session.catalog.records, [new], wanted=rack)


async def _wait_well(machine: Machine, session: Session, node: int) -> None:
    """Wait until a new node has its share, and the cluster has been well for STEADY_S."""
    well_since = next_note = moved_at = trio.current_time()
    most_groups = 0
    with counted("groups copied") as on_progress:
        while True:
            try:
                found = await session.cluster_map()
                held = holding(found, node)
                if held.total:
                    on_progress(held.sync, held.total)
                if held.sync > most_groups:
                    most_groups, moved_at = held.sync, trio.current_time()
                troubles = conversion_check.recovering(found) or [
                    *(await check_restart(machine, session)).troubles
                ]
                if not troubles and (
                    count := conversion_check.groups_short_of_copies(found, found.nodes)
                ):
                    troubles = [f"{count} groups lack copies"]
            except NO_ANSWER as error:
                troubles = [str(error)]
            if troubles and trio.current_time() > moved_at + NO_PROGRESS_S:
                raise TerminalError(
                    f"the drive is encrypted, and is node {node}. But {troubles[0]}, and nothing"
                    " has moved for an hour. Mend that, and run this command again to wait on"
                )
            if troubles:
                well_since = trio.current_time() + POLL_S
                if trio.current_time() >= next_note:
                    note(f"waiting: {troubles[0]}")
                    next_note = trio.current_time() + NOTE_EVERY_S
            elif trio.current_time() - well_since >= STEADY_S:
                return
            await trio.sleep(POLL_S)

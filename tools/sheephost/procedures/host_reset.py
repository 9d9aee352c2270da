"""`sheepctl host reset`: erase all that sheepfs has set up and stored on this host.

Always holds:
- The command needs no cluster, and changes nothing on other hosts.
- It refuses while programs have disks open here, or in a cluster that is known to use this host.
- Data counts as a last copy unless the cluster, or a mark that `leave` has left, shows otherwise.
- Each step finds its work on the host itself, so the command can be run again at any point.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from sheepfs.admin.base.session import Address, Session
from sheepfs.admin.nodes.host_states import Host
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.runtime.feedback import note
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.service import DEFAULT_CLUSTER, DEFAULT_ETCD
from sheephost.devices import node_files
from sheephost.devices.devices import erasure_on
from sheephost.drives import host_disks
from sheephost.drives.drive_content import erase, node_on, plan_erasure
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import METADATA, ClusterView
from sheephost.plan.guard import guarded
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Erasure, Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Step
from sheephost.system import departure, host_etcd, host_plan
from sheephost.system.enrollment import is_init_begun
from sheephost.system.known_cluster import is_here, removed_nodes, with_current_members

ASK_CLUSTER_S = 30.0


async def host_reset(machine: Machine, operator: Operator) -> Plan:
    """Reset this host, or finish an earlier attempt; return the plan. Raises SheepError."""
    machine.require_root()
    with exclusively(machine.setup_lock):
        return await guarded(operator, partial(_plan, machine, operator.accepts_loss))


async def _plan(machine: Machine, accept_loss: bool) -> Plan:
    if programs := departure.programs_with_disks(machine):
        return Plan(refusals=[f"programs have disks open here: {programs}. Stop them first"])
    places = host_disks.all_places(machine)
    listed = [place for place in places if place in host_plan.listed_places(machine, place)]
    absent = [place for place in listed if not host_plan.is_mounted(machine, place)]
    stores = [place for place in places if place not in absent and host_plan.has_node(place)]
    plan = await _plan_for_cluster(machine, stores)
    # With neither nodes nor etcd, as after a purge, nothing shows that the exports are spare.
    exports = _exports(machine) if accept_loss or stores or host_etcd.is_ours(machine) else []
    steps = list(_steps(machine, places, stores, exports))
    files = [plan_erasure(machine, place) for place in stores]
    erases = [erasure for each in files for erasure in each.erases]
    nodes, proof = [erasure.node for erasure in erases if erasure.node], None
    if nodes and not plan.last_copies:
        proof = Proof(partial(_open_cluster, machine), nodes, "reset")
    if plan.survival and stores and not accept_loss:
        stop = partial(_stop_unless_needed, machine, stores, proof)
        steps.insert(0, Step("stop its nodes, and check that others still have the data", stop))
    if proof:
        steps.insert(0, proof.step)
    notes = [line for each in files for line in each.notes]
    notes += [f"{place} is not erased: its drive is not mounted." for place in absent]
    shared = filter(partial(_is_shared, machine), (machine.alerts_dir, machine.exports_dir))
    notes += [f"{path} is kept: other hosts may share it." for path in shared]
    if _exports(machine) and not exports:
        notes.append("The exports of the metadata are kept, unless you add --accept-loss.")
    summary = f"{machine.name()} will lose its certificate and its setup."
    erases += _other_erasures(machine, exports)
    warnings = [summary, *plan.warnings]
    return replace(plan, steps=steps, erases=erases, warnings=warnings, notes=notes)


def _own_etcd(machine: Machine) -> str:
    """Return where this host's cluster is; empty if it has none."""
    # Without the setting, this host's storage daemons use the default address.
    default = DEFAULT_ETCD if host_disks.has_drives(machine) else ""
    return read_file(machine.settings_file).values.get("SHEEPFS_ETCD") or default


@asynccontextmanager
async def _open_cluster(machine: Machine) -> AsyncIterator[Session]:
    """Connect to the cluster in this host's settings. Raises SheepError."""
    settings = read_file(machine.settings_file).values
    if identity := settings.get("SHEEPFS_IDENTITY"):
        machine.use_identity(Path(identity))
    where = Address(_own_etcd(machine), settings.get("SHEEPFS_CLUSTER") or DEFAULT_CLUSTER)
    async with machine.open_session(await with_current_members(machine, where)) as session:
        yield session


async def _plan_for_cluster(machine: Machine, stores: list[Path]) -> Plan:
    """Return what the cluster in this host's settings loses with these data directories."""
    if not _own_etcd(machine):
        return _plan_alone(machine, [place for place in stores if not _is_released(place)])
    answer = None
    with suppress(SheepError), trio.move_on_after(ASK_CLUSTER_S):
        async with _open_cluster(machine) as session:
            view = await ClusterView.read(session)
            answer = await _plan_with(machine, view, stores), view.hosts
    plan, hosts = answer or (_plan_alone(machine, stores), None)
    warning = _membership_warning(machine, hosts)
    return replace(plan, warnings=[warning] if warning else [])


def _plan_alone(machine: Machine, stores: list[Path]) -> Plan:
    """Return what may be lost, for want of a cluster that could say otherwise."""
    last_copies = [f"the data in {place.resolve()}" for place in stores]
    if host_etcd.is_ours(machine) and (stores or not is_init_begun(machine)):
        last_copies.append(METADATA)
    return Plan(last_copies=last_copies)


async def _plan_with(machine: Machine, view: ClusterView, stores: list[Path]) -> Plan:
    own, removed = _own(machine, view.hosts), await removed_nodes(view.session)
    nodes, unknown = {node for host in own for node in host.nodes}, []
    # The drives are asked too, because this host may have another name and address by now.
    for place in stores:
        try:
            node = node_on(machine, place, view.session.config.cluster)
            is_known = node is None or node in removed or node in view.map.nodes
        except UsageError:
            node, is_known = None, False
        if node is not None and node in view.map.nodes:
            nodes.add(node)
        elif not (is_known or _is_released(place)):
            unknown.append(f"the data in {place.resolve()}, which the cluster does not recognize")
    plan = await view.plan_loss(nodes, own if host_etcd.is_ours(machine) else ())
    survival = plan.survival if len(own) < len(view.hosts) else None
    return Plan(last_copies=[*plan.last_copies, *unknown], survival=survival)


def _is_released(place: Path) -> bool:
    return os.path.exists(place / node_files.RELEASED)


def _own(machine: Machine, hosts: Sequence[Host]) -> list[Host]:
    """Return the entries that stand for this host."""
    return [host for host in hosts if host.name == machine.name() or is_here(machine, host)]


def _membership_warning(machine: Machine, hosts: Sequence[Host] | None) -> str:
    """Say what the cluster loses. Raises TerminalError: VMs run in it, and it uses this host."""
    if hosts is None:
        return "This host cannot reach its cluster, so it may have the only copy of some data."
    own = _own(machine, hosts)
    if not any(host.nodes or host.keeps_metadata for host in own):
        return ""
    others = [host for host in hosts if host not in own]
    if busy := [host.name for host in others if set(host.disks) - set(host.lost_disks)]:
        raise TerminalError(
            f"the cluster uses this host, and disks are open on {', '.join(busy)}. To take only"
            " this host out, run `sheepctl leave` first. To end the whole cluster, stop its VMs"
        )
    if not others:
        return "This is the cluster's only host: all disks and snapshots will be lost."
    return (
        "The cluster still uses this host, and its data will not be moved. Unless you are ending"
        " the whole cluster, run `sheepctl leave` first."
    )


def _other_erasures(machine: Machine, exported: list[Path]) -> Iterator[Erasure]:
    if host_etcd.is_ours(machine):
        yield departure.etcd_erasure(machine)
    alerts, exports = machine.alerts_dir, machine.exports_dir
    if alerts.exists() and not _is_shared(machine, alerts):
        yield node_files.erasure_of(machine, alerts, "its copy of the alert receivers")
    if exported:
        size_bytes = node_files.size_of(exported)
        yield erasure_on(machine, exports, "its hourly exports of the metadata", size_bytes)


def _is_shared(machine: Machine, directory: Path) -> bool:
    return host_plan.is_mounted(machine, directory) or directory.is_symlink()


def _exports(machine: Machine) -> list[Path]:
    """Return the files that the hourly export wrote, in a directory for each cluster's id."""
    exports = machine.exports_dir
    if _is_shared(machine, exports):
        return []
    clusters = (path for path in exports.glob("[0-9a-f]" * 32) if not _is_shared(machine, path))
    files = (file for cluster in clusters for file in cluster.glob("*"))
    return [file for file in files if re.fullmatch(node_files.EXPORT, file.name)]


async def _stop_unless_needed(machine: Machine, stores: list[Path], proof: Proof | None) -> None:
    """Hosts that are reset at once would each count on the others. So stop first, and then look."""
    units = [host_plan.unit_of(place) for place in stores if host_plan.is_running(machine, place)]
    try:
        for unit in units:
            machine.run("systemctl", "stop", unit)
        if lost := (await _plan_for_cluster(machine, stores)).last_copies:
            raise TerminalError(
                f"nothing was erased: by now this host may have the only copy of {lost[0]}"
            )
        if proof:
            await proof()
    except BaseException:
        for unit in units:
            machine.run("systemctl", "start", "--no-block", unit)
        raise


def _steps(
    machine: Machine, places: list[Path], stores: list[Path], exported: list[Path]
) -> Iterator[Step]:
    yield departure.end_mounts(machine)
    yield departure.end_services(machine)
    yield departure.end_etcd(machine)
    for place in places:
        if place in stores:
            what = f"erase the node's files in {place.resolve()}"
            yield Step(what, partial(_erase, machine, place))
        yield host_disks.release_place(machine, place)
    yield Step("delete the files of its services", partial(_forget_services, machine, exported))
    yield departure.forget_cluster(machine)


def _erase(machine: Machine, place: Path) -> None:
    """Erase a data directory. A drive that has failed does not stop the reset."""
    try:
        erase(machine, place)
    except TerminalError as error:
        note(f"{place} is not erased: {error}")


def _forget_services(machine: Machine, exported: list[Path]) -> None:
    alerts, exports = machine.alerts_dir, machine.exports_dir
    if alerts.exists() and not _is_shared(machine, alerts):
        shutil.rmtree(alerts)
    node_files.delete([*exported, *{file.parent for file in exported}])
    with suppress(OSError):  # It is gone, is shared, or has other files.
        exports.rmdir()
    for file in host_disks.settings_files(machine):
        file.unlink()
    machine.run("systemctl", "reset-failed", "sheepfs-*", "etcd.*")

"""`sheepctl cluster restore`: a new etcd on this host, from the metadata on its drives.

Always holds:
- Nothing is erased. What is left of the former etcd's data is set aside.
- It does not begin while etcd or a node runs on another host. The cluster may then be alive, and a
  node reports its cluster map to a restored etcd only when it starts. A listener at an address that
  the cluster has left may be a stranger, so that only needs consent.
- No node starts before etcd has all metadata and secrets.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.admin.base.text import moment
from sheepfs.core.clustermap import SECURE, ClusterMap
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.metadata_export import Export, imported
from sheepfs.identity import files
from sheepfs.identity.authority import new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.credentials import describe
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.store import parse_endpoints
from sheepfs.recovery.procedure import import_metadata
from sheepfs.recovery.sources import Copy
from sheepfs.recovery.sources import newest as newest_of
from sheepfs.runtime.storage_network import address_in
from sheepfs.runtime.tasks import gather
from sheephost.devices import drive_keys
from sheephost.drives import host_disks
from sheephost.drives.drive_sealing import seal_after_setup
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.plan.guard import guarded
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step, do_pending
from sheephost.restore import etcd_alone, restore_source, restored_host
from sheephost.restore.host_sources import HostSources, describe_counts, hosts_of
from sheephost.restore.restore_source import Source
from sheephost.restore.sealing import SAVE_THE_KEY
from sheephost.system import departure, host_etcd, host_plan
from sheephost.system.enrollment import addresses, host_name, read_key, revoke_host
from sheephost.system.host_etcd import CLIENTS, HostEtcd, Ports
from sheephost.system.host_plan import HostPlan, metadata_hosts
from sheephost.system.invitations import make_token
from sheephost.system.known_cluster import ALERTS, SCHEDULER

_STOP = "systemctl stop 'sheepfs-*' etcd"
_ON_OTHER_HOSTS = "Run this on each other host. After a reinstall, add --drive with its old drive."


class Options(NamedTuple):
    """What the operator has chosen. See `HostPlan` for `mount`, `rack` and `network`.

    Attributes:
        hosts: the addresses of the hosts that are to run etcd; empty for the same as before.
        drives: former drives of this host that are not mounted in their places.
        key: the saved cluster key; None for this host's own.
        without_key: give up the secrets.
        copy: an export, or the id of one of this host's copies; None for the newest copy.
    """

    mount: Path
    hosts: Sequence[str] = ()
    drives: Sequence[Path] = ()
    key: ClusterKey | None = None
    without_key: bool = False
    copy: Export | str | None = None
    rack: str | None = None
    network: str | None = None


class Restored(NamedTuple):
    """The other hosts join with `token`. It is empty after a dry run."""

    token: str = ""


async def restore(machine: Machine, operator: Operator, options: Options) -> Restored:
    """Bring the cluster back on this host. Raises SheepError."""
    host_plan.check_host(machine, runs_etcd=True)
    source, found = _source(machine, options)
    plan, address = _host_plan(machine, options, source)
    steps = list(_steps(machine, source, plan, address, options.drives))
    await guarded(operator, partial(_plan_restore, machine, source.export, found, plan, steps))
    if operator.is_dry_run:
        return Restored()
    token = await make_token(machine, plan.etcd, plan.cluster, Role.NODE)
    await seal_after_setup(machine, plan)
    restore_source.note_finished(machine)
    operator.tell(f"This host has the cluster again. Disks are files in {plan.mount}")
    if source.key is None:
        operator.tell(SAVE_THE_KEY)
    try:
        await restored_host.continue_restore(machine, operator, plan)
    finally:
        for line in (_ON_OTHER_HOSTS, "", f"sheepctl join {token}"):
            operator.tell(line)
    return Restored(token)


def _source(machine: Machine, options: Options) -> tuple[Source, HostSources]:
    key, given = options.key, options.copy
    drive_keys.offer(machine, [key] if key else [])
    begun = restore_source.unfinished(machine)
    if isinstance(given, str):
        given = _own_copy(machine, options.drives, given)
    if begun and given and begun.position() != given.position():
        raise UsageError("a restore from another copy has begun here: finish it without --from")
    found = restore_source.sources_on(machine, options.drives, begun or given)
    newest = restore_source.choose(found, begun or given, key)
    imported(newest)  # This refuses a copy whose ids are used up, before anything is changed.
    if options.without_key:
        return restore_source.without_secrets(machine, begun or newest), found
    return restore_source.with_secrets(machine, begun or newest, key), found


def _own_copy(machine: Machine, drives: Sequence[Path], id_: str) -> Export:
    for copy in restore_source.sources_on(machine, drives).copies:
        if copy.id == id_:
            return copy.export
    raise UsageError(f"this host has no copy {id_}: --dry-run without --from lists its copies")


def _former_etcd(export: Export) -> list[tuple[str, int]]:
    known = parse_endpoints(export.site["etcd"]) if "etcd" in export.site else []
    return [(endpoint.host.strip("[]"), endpoint.port) for endpoint in known]


def _host_plan(machine: Machine, options: Options, source: Source) -> tuple[HostPlan, str]:
    """Return this host's setup without its drives, and its address."""
    export, former = source.export, _former_etcd(source.export)
    hosts = [host for host, _ in former]
    if options.hosts:
        hosts, _ = metadata_hosts(machine, list(options.hosts))
    if (address := host_plan.own_address(machine, hosts)) is None:
        raise UsageError(
            f"etcd ran on {', '.join(hosts) or 'unknown hosts'}. Restore on one of those, or name"
            " the hosts that are to run it now: sheepctl cluster restore ADDRESS..."
        )
    port = former[0][1] if former else CLIENTS
    if network := options.network or export.site.get("network", ""):
        address_in(network)
    # Without these, backups and alerts would end unnoticed.
    is_used = {
        SCHEDULER: any(key.startswith("schedules/") for key in export.keys),
        ALERTS: any(name.startswith("alert-receivers/") for name in source.secrets),
    }
    plan = HostPlan(
        export.name, hosts, None, options.mount, keeps_data=False,
        ports=Ports(port, int(export.site.get("peer_port", port + 1))), rack=options.rack,
        network=network, services=[unit for unit in is_used if is_used[unit]], is_restoring=True,
    )  # fmt: skip
    return plan, address


async def _plan_restore(
    machine: Machine, export: Export, found: HostSources, plan: HostPlan, steps: Sequence[Step]
) -> Plan:
    date, counts = moment(export.created), describe_counts(export)
    notes = [f"Cluster {export.name} is restored from its metadata of {date} ({counts})."]
    if unread := sorted(set(hosts_of(export, export.cluster_map().nodes)) - {machine.name()}):
        notes.append(f"The copies of {', '.join(unread)} are compared when those drives join.")
    is_new = restore_source.unfinished(machine) is None
    refusals = list(_local_refusals(machine)) if is_new else []
    others = await _other_hosts(machine, export, plan)
    warnings = list(others.warnings)
    refusals = refusals or list(others.refusals)
    member: list[Copy] = []
    if is_new and not refusals and host_etcd.is_ours(machine) and host_etcd.has_data(machine):
        with suppress(SheepError, OSError), exclusively(machine.setup_lock):
            machine.use_identity(machine.identity_dir)
            member.append((await etcd_alone.examine(machine, machine.identity_dir, export.name))[0])
        warnings.append(_about_member(Copy(export), member, found))
    notes = [*found.describe(*member), *notes]
    return Plan(steps, warnings=warnings, notes=notes, refusals=refusals, asks_at_terminal=True)


def _about_member(chosen: Copy, member: Sequence[Copy], found: HostSources) -> str:
    text = "This host's etcd has data, which will be set aside."
    if not member:
        return f"{text} It could not be read."
    if member[0] in newest_of([chosen, *member], found.drives) and not chosen.has_all_of(member[0]):
        return f"{text} It has NEWER names or maps: use `sheepctl metadata recover` instead."
    return f"{text} The restore does not need it."


def _local_refusals(machine: Machine) -> Iterator[str]:
    member = host_etcd.member_here(machine, machine.identity_dir)
    if host_plan.has_identity(machine) and not restore_source.own_drives(machine):
        yield (
            "this host has a cluster's certificate, but none of its drives is mounted. Mount them,"
            " or restore on another host"
        )
    elif member and member.serves([member.address]):
        yield (
            "etcd works on this host: see `sheepctl cluster status`. If a restore was interrupted"
            " while it looked for newer data, `sheepctl metadata adopt` finishes it. To replace"
            f" the metadata all the same, shut the VMs down, and run on each host: {_STOP}"
        )
    elif programs := departure.programs_with_disks(machine):
        yield f"shut this host's VMs down first: {programs}"


async def _other_hosts(machine: Machine, export: Export, plan: HostPlan) -> Plan:
    """Look for the cluster's programs by their ports, since this host may have no certificate."""
    ports = set(_former_etcd(export))
    for node in ClusterMap.decode(export.keys["map"]).nodes.values() if export.epoch() else ():
        host, _, port = node.address.removeprefix(SECURE).rpartition(":")
        ports.add((host.strip("[]"), int(port)))
    has_new_addresses = not {host for host, _ in ports}.issuperset(plan.hosts)
    ports.update((host, plan.ports.clients) for host in plan.hosts)
    others = [each for each in sorted(ports) if not host_plan.own_address(machine, each[:1])]
    answers = await gather(machine.probe_port, others)
    listening = {host for (host, _), is_open in answers if is_open}
    former_only = listening.difference(plan.hosts) if has_new_addresses else set()
    if running := sorted(listening - former_only):
        refusal = (
            f"etcd or a node still runs on {', '.join(running)}. If the cluster works there, or was"
            " restored there, join it: `sheepctl cluster token` prints the command. If one member"
            " of etcd has its data, run `sheepctl metadata status` on its host. Otherwise shut"
            f" the VMs down, and run on each host: {_STOP}"
        )
        return Plan(refusals=[refusal])
    silent = {host for (host, _), is_open in answers if is_open is None}
    doubts = [("A program listens at the former address", former_only), ("No answer from", silent)]
    advice = "Make sure that the cluster does not run there."
    warnings = [f"{what} {', '.join(sorted(hosts))}. {advice}" for what, hosts in doubts if hosts]
    return Plan(warnings=warnings)


def _steps(
    machine: Machine, source: Source, plan: HostPlan, address: str, drives: Sequence[Path]
) -> Iterator[Step]:
    yield Step(
        "stop sheepfs and its former etcd on this host",
        partial(_begin, machine, source, HostEtcd(machine, address, machine.identity_dir)),
        lambda: restore_source.unfinished(machine) is not None,
    )
    certify = partial(_certify, machine, source, address)
    yield from host_plan.member_steps(machine, plan, address, certify, [])
    yield Step("the metadata and the secrets", partial(_fill_etcd, machine, source, plan))
    for drive in drives:
        yield Step(f"the node on {drive}", partial(_start_node, machine, drive))
    yield from host_plan.service_steps(machine, plan, address)
    yield Step("this host's other services", partial(restored_host.start_services, machine))


def _begin(machine: Machine, source: Source, etcd: HostEtcd) -> None:
    etcd.refuse_others()
    restored_host.stop_all(machine)
    if host_etcd.is_ours(machine):
        host_etcd.set_aside(machine)
    restore_source.note_begun(machine, source)


def _certify(machine: Machine, source: Source, address: str) -> None:
    """Give this host a certificate. It keeps its private key, which opens its cluster key."""
    authority, trusted, known_at = source.authority, source.trusted, addresses(address)
    directory, host = machine.identity_dir, host_name(machine)
    if host_plan.has_identity(machine):
        public = read_key(directory).public_key()
        new = authority.certify(describe(directory).id, host, public, addresses=known_at)
        files.replace(directory / files.AUTHORITY, trusted.encode())
        files.replace(directory / files.CERTIFICATE, new)
    else:
        for name in (files.KEY, files.CERTIFICATE):
            (directory / name).unlink(missing_ok=True)
        authority.issue(new_id(Role.NODE), host, directory, addresses=known_at, trusted=trusted)
    host_plan.share_identity(machine)


async def _fill_etcd(machine: Machine, source: Source, plan: HostPlan) -> None:
    machine.use_identity(machine.identity_dir)
    async with machine.open_store(plan) as (store, keys):
        identities, me = Identities(store, keys), describe(machine.identity_dir)
        if await store.get(keys.config) is None:
            key = source.key or await identities.secrets.key() or ClusterKey.generate()
            await identities.secrets.install(key, source.secrets)
            await import_metadata(store, keys, source.export, time.time(), lambda _: None)
        await identities.register(me.id, me.name, me.until, me.authority, source.security.trusted)
        await identities.limit_etcd()
    async with machine.open_session(plan) as session:
        await revoke_host(machine, session, host_name(machine))


def _start_node(machine: Machine, drive: Path) -> None:
    """A drive's steps cannot be planned ahead: its directory depends on the drives before it."""
    do_pending(host_disks.disk_steps(machine, drive))

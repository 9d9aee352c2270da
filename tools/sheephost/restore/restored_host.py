"""What each host does when it returns to a cluster whose metadata was restored."""

from __future__ import annotations

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Where
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.admin.repair.adoption import Adoption, adopt
from sheepfs.core.errors import RetryableError, TerminalError
from sheepfs.core.keys import Keys
from sheepfs.core.restore import STATUS
from sheepfs.metadata.store import Store
from sheepfs.recovery import admission, sources
from sheepfs.recovery import hold as restore_hold
from sheepfs.runtime.feedback import note
from sheephost.drives import host_disks
from sheephost.drives.drive_content import content_of
from sheephost.machine.machine import Machine
from sheephost.plan.operator import Operator
from sheephost.restore.adoption_report import describe_adoption, describe_findings
from sheephost.restore.host_sources import report_newer_copies
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.restore.recovery_advice import HERE, Advice, use_newer
from sheephost.system import departure, host_etcd, host_plan

SERVING_S = 120.0
"""How long the groups may take to serve, once their nodes run."""
ANNOUNCED_S = 30.0
"""A daemon reports its start to systemd before it appears in etcd."""
POLL_S = 1.0
_ADOPT = "sheepctl metadata adopt"


def stop_all(machine: Machine) -> None:
    """Stop sheepfs and its etcd on this host. The units stay enabled. Raises TerminalError."""
    stop_services(machine)
    if host_etcd.is_ours(machine):
        host_etcd.stop(machine)


def stop_services(machine: Machine) -> None:
    """Like `stop_all`, but leave etcd running."""
    if programs := departure.programs_with_disks(machine):
        raise TerminalError(f"shut this host's VMs down first: {programs}")
    machine.run("systemctl", "stop", "sheepfs-mount@*")
    machine.run("systemctl", "stop", "sheepfs-*")


def start_services(machine: Machine) -> None:
    """Start the enabled units. Only the nodes are waited for: the rest needs the other hosts."""
    for unit in departure.services(machine, "sheepfs-storaged@*.service"):
        try:
            machine.run("systemctl", "start", unit)
        except TerminalError:
            note(f"{unit} does not start: see `journalctl -u {unit}`")
    machine.run("systemctl", "start", "--no-block", *departure.services(machine, "sheepfs-*"))


async def update_addresses(machine: Machine, where: Where) -> None:
    """See `restore_hold.update_addresses`. This host's nodes first get time to tell theirs."""
    places = host_disks.all_places(machine)
    started = (content_of(machine, p) for p in places if host_plan.is_running(machine, p))
    nodes = [found.node for found in started if found and found.node]
    async with machine.open_store(where) as (store, keys):
        with trio.move_on_after(ANNOUNCED_S):
            async with store.watch(keys.alive, poll_s=POLL_S) as hints:
                while not all([await _has_arrived(store, keys, node) for node in nodes]):
                    await hints.receive()
        await restore_hold.update_addresses(store, keys)


async def _has_arrived(store: Store, keys: Keys, node: int) -> bool:
    return bool(await store.get(keys.alive_node(node)) or await store.get(f"{keys.diverged}{node}"))


async def continue_restore(machine: Machine, operator: Operator, where: Where) -> None:
    """Say what the restore still needs. After the last drive, adopt the later data."""
    await update_addresses(machine, where)
    async with machine.open_client(where) as client:
        await report_newer_copies(machine, client.session)
        for line in await _next_step(operator, client):
            operator.tell(line)
    await copy_to_drives(machine, where)


async def _next_step(operator: Operator, client: Client) -> list[str]:
    session, store, keys = client.session, client.session.store, client.session.keys
    found = await session.cluster_map()
    if waiting := await admission.diverged(store, keys):
        nodes = ", ".join(str(drive.node) for drive in waiting)
        why = f"Node {nodes} has writes that this recovery lacks, and stays out."
        return Advice(STATUS, [HERE], [why]).describe()
    running = {each.id for each in await restore_hold.running_nodes(store, keys)}
    drives = await drives_with(session, found, {})
    absent = sorted(found.nodes.keys() - running)
    lines = [f"Node {node} is not back yet: {drives[node].label}" for node in absent]
    if absent and await restore_hold.awaits_adoption(store, keys):
        lines.append("Start no VM yet. Join each host, and add further drives with `drive add`.")
        lines.append(f"If one is lost for good, bring back all others, and then run: {STATUS}")
    elif newer := await sources.newer_copies(store, keys, found):
        lines += use_newer(newer[0]).describe()
    elif not absent and await restore_hold.unadopted(store, keys):
        operator.tell("Looking for data that is newer than the restored metadata ...")
        lines += describe_adoption(await adopt_when_served(client))
    return lines


async def adopt_when_served(
    client: Client, *, dry_run: bool = False, force: bool = False
) -> Adoption:
    """Like `adopt`, but give the nodes time to compare their copies first."""
    give_up, so_far = trio.current_time() + SERVING_S, Adoption()
    try:
        while True:
            try:
                if dry_run:
                    return await adopt(client, dry_run=True)
                return await adopt(client, force=force, so_far=so_far)
            except RetryableError as error:
                if trio.current_time() > give_up:
                    raise TerminalError(f"{error}. Then run: {_ADOPT}") from error
            await trio.sleep(POLL_S)
    except BaseException:
        # The next run takes the found disks for known ones, and would not mention them.
        for line in describe_findings(so_far):
            note(line)
        raise

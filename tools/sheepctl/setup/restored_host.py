"""What each host does when it returns to a cluster whose metadata was restored."""

from __future__ import annotations

import trio

from sheepctl.output import say
from sheepctl.setup import departure, host_disks, host_plan
from sheepctl.setup.adoption_report import describe_adoption, describe_findings
from sheepctl.setup.drive_content import content_of
from sheepctl.setup.host_etcd import HostEtcd
from sheepctl.setup.metadata_copies import copy_to_drives
from sheepctl.setup.steps import run
from sheepfs.api.adoption import Adoption, adopt
from sheepfs.api.client import Client, open_client
from sheepfs.api.drives import drives_with
from sheepfs.api.session import Where, open_store
from sheepfs.api.text import printable
from sheepfs.core.errors import RetryableError, TerminalError
from sheepfs.recovery import hold as restore_hold

SERVING_S = 120.0
"""How long the groups may take to serve, once their nodes run."""
ANNOUNCED_S = 30.0
"""A daemon reports its start to systemd before it appears in etcd."""
POLL_S = 1.0
_ADOPT = "sheepctl metadata adopt"


def stop_all() -> None:
    """Stop sheepfs and its etcd on this host. The units stay enabled. Raises TerminalError."""
    if programs := departure.programs_with_disks():
        raise TerminalError(f"shut this host's VMs down first: {programs}")
    run("systemctl", "stop", "sheepfs-mount@*")
    run("systemctl", "stop", "sheepfs-*")
    if HostEtcd.is_ours():
        HostEtcd.stop()


def start_services() -> None:
    """Start the enabled units. Only the nodes are waited for: the rest needs the other hosts."""
    for unit in departure.services("sheepfs-storaged@*.service"):
        try:
            run("systemctl", "start", unit)
        except TerminalError:
            say(f"{unit} does not start: see `journalctl -u {unit}`")
    run("systemctl", "start", "--no-block", *departure.services("sheepfs-*"))


async def update_addresses(where: Where) -> None:
    """See `restore_hold.update_addresses`. This host's nodes first get time to tell theirs."""
    started = map(content_of, filter(host_plan.is_running, host_disks.all_places()))
    nodes = [found.node for found in started if found and found.node]
    async with open_store(where) as (store, keys):
        with trio.move_on_after(ANNOUNCED_S):
            async with store.watch(keys.alive, poll_s=POLL_S) as hints:
                while not all([await store.get(keys.alive_node(node)) for node in nodes]):
                    await hints.receive()
        await restore_hold.update_addresses(store, keys)


async def continue_restore(where: Where) -> None:
    """Say which drives the restore still needs. After the last one, adopt the later data."""
    await update_addresses(where)
    async with open_client(where) as client:
        session = client.session
        found = await session.cluster_map()
        running = {
            each.id for each in await restore_hold.running_nodes(session.store, session.keys)
        }
        drives = await drives_with(session, found, {})
        absent = sorted(found.nodes.keys() - running)
        for node in absent:
            print(printable(f"Node {node} is not back yet: {drives[node].label}"))
        is_due = await restore_hold.awaits_adoption(session.store, session.keys)
        if is_due and absent:
            print("Start no VM yet. Join each host, and give it further drives with `drive add`.")
            print(f"If one is lost for good, bring back all others, and then run: {_ADOPT}")
        elif is_due:
            print("Looking for data that is newer than the restored metadata ...", flush=True)
            for line in describe_adoption(await adopt_when_served(client)):
                print(printable(line))
    await copy_to_drives(where)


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
            say(line)
        raise

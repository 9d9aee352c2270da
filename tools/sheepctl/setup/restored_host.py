"""What each host does when it returns to a cluster whose metadata was restored."""

from __future__ import annotations

from collections.abc import Iterator

import trio

from sheepctl.output import say
from sheepctl.setup import departure, host_disks, host_plan
from sheepctl.setup.drive_content import content_of
from sheepctl.setup.host_etcd import HostEtcd
from sheepctl.setup.metadata_copies import copy_to_drives
from sheepctl.setup.steps import run
from sheepfs.api.adoption import Adoption, adopt
from sheepfs.api.client import Client, open_client
from sheepfs.api.drives import drives_with
from sheepfs.api.session import Where, open_store
from sheepfs.api.text import printable, some_of
from sheepfs.core.errors import RetryableError, SheepError, TerminalError
from sheepfs.core.quoting import command
from sheepfs.recovery import hold as restore_hold
from sheepfs.units import format_size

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
        for line in _findings(so_far):
            say(line)
        raise


def describe_adoption(
    done: Adoption, *, dry_run: bool = False, force: bool = False
) -> Iterator[str]:
    """Yield what was found, and what is left to do."""
    yield from _findings(done)
    if dry_run:
        yield "This was a dry run: nothing was changed."
    elif not done.problems:
        yield "Once each disk has its data, start the VMs, and run: sheepctl metadata release"
    elif force:
        yield "Start the other VMs. Rescue what is NOT DONE before you write to it or release."
    else:
        yield f"Start no VM yet. Mend that, and run again: {_ADOPT}"
        yield "If it cannot be mended, add --force, so that VMs and schedules can go on."


def _findings(done: Adoption) -> Iterator[str]:
    yield from (f"{name}: gets the data that was written later" for name in done.extended)
    for name in done.half_moved:
        yield f"{name}: its change of class or copies was interrupted, so repeat that"
    yield from (
        f"{name}: a later snapshot, or an unused clone or rollback" for name in done.snapshots
    )
    yield from (f"{name}: UNREADABLE, since it was deleted or moved later" for name in done.gone)
    for disk in done.disks:
        yield f"{disk.name}: a later disk, of at least {format_size(disk.size)}"
        if disk.origins:
            origin = disk.origins[0] if len(disk.origins) == 1 else "DISK"
            swap = command(f"{_ADOPT} --swap", origin, disk.name)
            yield f"  If it has the newest data of {' or '.join(disk.origins)}: {swap}"
    if done.empty and (done.disks or done.snapshots):
        yield f"These disks are empty: {some_of(done.empty)}"
        yield "  If one was filled later, as by `cp`, a found disk or snapshot has its data."
        yield f"  Clone it if it is a snapshot, and run: {_ADOPT} --swap DISK FOUND"
    if done.trashed:
        yield f"These disks are in the trash, even if they left it later: {some_of(done.trashed)}"
    yield from (f"NOT DONE: {problem}" for problem in done.problems)


async def at_stake(client: Client) -> list[str]:
    """Say what a release would give up, or why that is not known."""
    try:
        found = await adopt(client, dry_run=True)
    except SheepError as error:
        return [f"It is not known which data has no name: {error}"]
    unnamed = [*(disk.name for disk in found.disks), *found.snapshots]
    lists = {
        "Later data is not adopted for": [*found.extended, *found.half_moved],
        "Not adopted, or deleted since": unnamed,
        "Unreadable, since they were deleted or moved later": found.gone,
        "These disks will expire in the trash": found.trashed,
    }
    return [f"{what}: {some_of(names)}" for what, names in lists.items() if names] + found.problems

"""The commands of `sheepctl host`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.drive_changes import drive_add
from sheepctl.json_errors import error_content
from sheepctl.output import answer, print_json, print_table
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.admin.base.session import open_session
from sheepfs.admin.base.text import printable
from sheepfs.admin.nodes import hosts
from sheepfs.admin.nodes.host_states import Host
from sheepfs.admin.nodes.nodes import StopCheck, silent_nodes
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import format_duration, parse_duration
from sheephost.procedures import upkeep
from sheephost.system.known_cluster import with_current_members


async def host_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        listed = await hosts.all_hosts(session)
    if arguments.names:
        print("\n".join(printable(host.name) for host in listed))
    elif arguments.json:
        print_json([host._asdict() for host in listed])
    else:
        print_table(
            ("HOST", "ADDRESS", "NODES", "METADATA", ">DISKS OPEN", "STATE", ""),
            (
                (
                    *(host.name, host.address, " ".join(map(str, host.nodes)) or "-"),
                    *("yes" if host.keeps_metadata else "-", len(host.disks)),
                    *(host.state, _remarks(host)),
                )
                for host in listed
            ),
        )
    return 0


def _remarks(host: Host) -> str:
    if host.state != "maintenance":
        return "; ".join(host.problems)
    announced = f"in maintenance, for {format_duration(host.maintenance_s)} at most"
    return "; ".join((announced, *host.problems))


async def host_ok_to_stop(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    async with open_session(await with_current_members(machine, arguments)) as session:
        host = await hosts.known_host(session, arguments.host)
        check = await hosts.ok_to_stop(session, host, wait=arguments.wait)
    content = {"host": host.name, "ok": check.ok, "problems": check.problems}
    answer(arguments, content, *_verdict(host, check))
    return 0 if check.ok else 1


async def host_maintenance(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    expected_s = 0.0 if arguments.end else parse_duration(arguments.length, "--for")
    if not (arguments.end or 0 < expected_s <= hosts.LONGEST_MAINTENANCE_S):
        raise UsageError(f"--for {arguments.length}: use a time of up to 30d")
    async with open_session(await with_current_members(machine, arguments)) as session:
        host = await hosts.known_host(session, arguments.host)
        if arguments.end:
            await hosts.maintain(session, host, 0.0)
            content = {"host": host.name, "maintenance_s": 0.0}
            return answer(arguments, content, f"{host.name} is no longer in maintenance")
        found = await session.cluster_map()
        # For a host that is off already, the check decides nothing, and its wait may be long.
        is_off = silent_nodes(found, await session.reports(found)).issuperset(host.nodes)
        if is_off:
            await hosts.maintain(session, host, expected_s)
        check = await hosts.ok_to_stop(session, host, wait=arguments.wait)
        if check.ok and not is_off:
            await hosts.maintain(session, host, expected_s)
    lines = _verdict(host, check)
    if not (check.ok or is_off):
        expected_s = host.maintenance_s
        lines.append("Nothing was changed.")
    elif host.nodes:
        length = format_duration(expected_s)
        lines.append(f"its data is not copied elsewhere until it has been away for {length}")
    content = {"host": host.name, "maintenance_s": expected_s}
    answer(arguments, {**content, "ok": check.ok, "problems": check.problems}, *lines)
    return 0 if check.ok else 1


def _verdict(host: Host, check: StopCheck) -> list[str]:
    """Say whether a host may be switched off now."""
    if check.problems:
        return [f"no: {problem}" for problem in check.problems]
    line = f"yes: all goes on without {host.name}"
    if single := check.groups.single:
        line += f"; {single} groups have one copy until then, so stop nothing else"
    return [line]


async def host_add_disk(arguments: Namespace) -> int:
    return await drive_add(Namespace(**{"device_class": None, "yes": False, **vars(arguments)}))


async def host_upkeep(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    done = await upkeep.keep_up(machine, terminal, where_of(arguments), renews_now=arguments.renew)
    content = {
        "renewed": done.is_renewed,
        "metadata": done.metadata,
        "unsealed_nodes": sorted(done.unsealed),
        "locked_nodes": sorted(done.locked),
        "failed": {chore: str(error) for chore, error in done.failed.items()},
    }
    if done.failure:
        # Released scripts look for either the result or the error on standard output.
        answer(arguments, content | error_content(done.failure), *done.lines)
        raise done.failure
    return answer(arguments, content, *done.lines)

"""The commands of `sheepctl cold`."""

from __future__ import annotations

import sys
from argparse import Namespace
from contextlib import redirect_stdout
from dataclasses import asdict

import trio

from sheepctl.output import answer, confirm, or_dash, print_table, say, size_or_dash
from sheepfs.admin.base.client import open_client
from sheepfs.admin.cold import deletion
from sheepfs.admin.cold import pools as cold_pools
from sheepfs.admin.cold.pools import ColdPoolInfo, ColdStatus, Packing, Plan
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import format_duration, parse_duration


def _after_s(arguments: Namespace) -> float | None:
    return None if arguments.after is None else parse_duration(arguments.after, "--after")


def cold_create(arguments: Namespace) -> int:
    """Not async: Ctrl-C must end the question, and no connection idles while it is asked."""
    name, after_s = arguments.name, _after_s(arguments)
    if after_s is not None and not arguments.default:
        raise UsageError("--after goes with --default; sheepctl vdi cold sets the age for one disk")
    how = {"device_class": arguments.device_class, "compress": not arguments.no_compress}

    async def plan() -> Plan:
        async with open_client(arguments) as client:
            return await cold_pools.plan_pool(client, name, code=arguments.code, **how)

    async def create(code: str) -> tuple[ColdPoolInfo, Packing]:
        async with open_client(arguments) as client:
            made = await cold_pools.create_pool(
                client, name, code=code, default=arguments.default, after_s=after_s, yes=True,
                **how,
            )  # fmt: skip
            return made, await cold_pools.get_packing(client)

    planned = trio.run(plan)
    for warning in planned.warnings:
        say(warning)
    if planned.warnings and not arguments.yes:
        with redirect_stdout(sys.stderr):  # Standard output may be JSON.
            confirm(f"Create the cold pool {name} as {planned.record.code}?", "no pool was created")
    pool, packing = trio.run(create, planned.record.code)
    survives = f", which survives the loss of {pool.survives}" if pool.survives else ""
    return answer(
        arguments,
        {**asdict(pool), "is_default": arguments.default, "warnings": planned.warnings},
        f"Created the cold pool {name}: {pool.code}{survives}",
        _say_default(packing) if arguments.default else f"Use it: sheepctl vdi cold VDI {name}",
        "Older metadata exports do not know it: run sheepctl metadata export again",
    )


async def cold_delete(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        pool = await deletion.delete_pool(client, arguments.name)
    facts = {"name": pool.name, "id": pool.id}
    return answer(arguments, facts, f"Deleted the cold pool {pool.name}")


def _say_default(packing: Packing) -> str:
    if packing.default_pool is None:
        return "There is no default pool: data of disks without a policy stays as it is"
    age = format_duration(packing.default_after_s or 0)
    return f"Disks without a policy are packed into {packing.default_pool} after {age}"


async def cold_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        if arguments.names and not arguments.json:
            pools = (await cold_pools.pool_records(client)).values()
            return answer(arguments, None, *sorted(pool.name for pool in pools))
        status = await cold_pools.get_status(client)
    if status.pools and not arguments.json:
        print_table(
            ("NAME", "CODE", "CLASS", "COMPRESS", "SURVIVES", ">DATA", ">STORED"),
            (
                (
                    *(pool.name, pool.code, pool.device_class, "yes" if pool.compress else "no"),
                    *(or_dash(pool.survives), size_or_dash(pool.data), size_or_dash(pool.stored)),
                )
                for pool in status.pools
            ),
        )
    answer(arguments, asdict(status), *_remarks(status))
    return 1 if status.lost_packs else 0


def _remarks(status: ColdStatus) -> list[str]:
    if not status.pools:
        return ["No cold pools yet. Create one: sheepctl cold create archive"]
    lines = [_say_default(status.packing)]
    if status.packing.paused:
        lines.append("Packing is paused: sheepctl cold resume")
    for pool in status.pools:
        if not pool.stripes:
            lines.append(f"{pool.name}: no leader has put it into the map yet")
        if pool.stripes_lacking:
            lines.append(
                f"{pool.name}: {pool.stripes_lacking} of {pool.stripes} stripes lack a node, and"
                " take no new packs"
            )
        if pool.problem:
            lines.append(f"{pool.name}: {pool.problem}")
    lines += [f"Packing waits: {why}" for why in status.packing_waits]
    lines += [f"Removal of unused packs waits: {why}" for why in status.removal_waits]
    lines += [f"Node {node} does not answer, and is not counted" for node in status.unanswered]
    if status.lost_packs:
        lines.append(f"LOST: {status.lost_packs} packs have too few shards to be read")
    return lines


async def cold_default(arguments: Namespace) -> int:
    after_s = _after_s(arguments)
    async with open_client(arguments) as client:
        packing = await cold_pools.get_packing(client)
        if arguments.pool is not None or after_s is not None:
            pool = packing.default_pool if arguments.pool is None else arguments.pool
            packing = await cold_pools.set_default(client, pool, after_s)
    return answer(arguments, asdict(packing), _say_default(packing))


async def cold_pause(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        packing = await cold_pools.set_paused(client, True)
    return answer(arguments, asdict(packing), "Packing is paused until: sheepctl cold resume")


async def cold_resume(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        packing = await cold_pools.set_paused(client, False)
    return answer(arguments, asdict(packing), "Packing goes on")

"""`sheepctl vdi cold`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict

from sheepctl.commands.addressing import find_vdi
from sheepctl.output import answer
from sheepfs.admin.base.client import open_client
from sheepfs.admin.cold import policies, pools
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.steps import say_cold_policy
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import parse_duration


async def vdi_cold(arguments: Namespace) -> int:
    pool = arguments.pool
    after_s = None if arguments.after is None else parse_duration(arguments.after, "--after")
    if pool is None and (arguments.now or after_s is not None):
        raise UsageError("name a pool: sheepctl cold list shows them")
    async with open_client(arguments) as client:
        vdi = await find_vdi(client, arguments, arguments.name)
        if pool is None:
            policy = await policies.get_policy(client, vdi.id)
        else:
            policy = await vdis.set_cold(
                client, vdi.id, pool, after_s=after_s, now=arguments.now, wait=not arguments.no_wait
            )
    lines = [f"{vdi.name}: {say_cold_policy(policy)}"]
    if arguments.now or pool == pools.NONE:
        done = "packed" if arguments.now else "unpacked"
        lines.append(f"Its data is {'being ' * arguments.no_wait}{done}: see sheepctl vdi info")
    return answer(arguments, {"name": vdi.name, **asdict(policy)}, *lines)

"""The commands of `sheepctl quota`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from typing import Any

from sheepctl.output import answer, or_dash, print_list, say, size_or_dash
from sheepfs.admin.base.client import open_client
from sheepfs.admin.disks import quotas
from sheepfs.runtime.units import format_size


def _facts(quota: quotas.Quota) -> dict[str, Any]:
    return {**asdict(quota), "state": quota.state}


async def quota_set(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        quota = await quotas.set_quota(
            client, arguments.folder, size=arguments.size, snapshots=arguments.snapshots
        )
    if quota.state == "over":
        say("the folder is over this quota: it keeps what it has, but cannot get more")
    max_size = "unlimited" if quota.max_size is None else format_size(quota.max_size)
    max_snapshots = "unlimited" if quota.max_snapshots is None else quota.max_snapshots
    return answer(
        arguments,
        _facts(quota),
        f"{quota.folder}: size {format_size(quota.size)} of {max_size},"
        f" snapshots {quota.snapshots} of {max_snapshots}",
    )


async def quota_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        found = await quotas.list_quotas(client)
    return print_list(
        arguments,
        [_facts(quota) for quota in found],
        "folder" if arguments.names else None,
        "No folder has a quota",
        ("FOLDER", ">SIZE", ">LIMIT", ">SNAPSHOTS", ">LIMIT", "STATE"),
        lambda quota: (
            quota["folder"],
            format_size(quota["size"]),
            size_or_dash(quota["max_size"]),
            quota["snapshots"],
            or_dash(quota["max_snapshots"]),
            quota["state"],
        ),
    )


async def quota_remove(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        quota = await quotas.remove_quota(client, arguments.folder)
    return answer(arguments, _facts(quota), f"{quota.folder} has no quota")

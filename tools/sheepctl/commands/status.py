"""The command `sheepctl status`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.cluster import cluster_status


async def status(arguments: Namespace) -> int:
    return await cluster_status(arguments)

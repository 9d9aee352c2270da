"""Collecting the STATUS of the other nodes, for the leader."""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.wire import Op
from sheepfs.net.router import Router

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 5.0


async def ask_others(router: Router, me: int) -> dict[int, dict[str, Any]]:
    """Return the STATUS of each other node that is up and answers."""
    nodes = router.map.nodes.values()
    others = [node.id for node in nodes if node.id != me and node.state is not NodeState.DOWN]
    return await ask_nodes(router, others)


async def ask_nodes(router: Router, nodes: Collection[int]) -> dict[int, dict[str, Any]]:
    """Return the STATUS of each of these nodes that answers."""
    found: dict[int, dict[str, Any]] = {}

    async def ask(node: int) -> None:
        link = router.link(node)
        if link is None:
            return
        try:
            found[node] = dict(await link.call_json(Op.STATUS, timeout_s=CALL_TIMEOUT_S))
        except (SheepError, *MALFORMED) as error:
            log.debug("node %d did not report its status: %s", node, error)

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(ask, node)
    return found

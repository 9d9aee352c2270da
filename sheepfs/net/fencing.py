"""Fencing: every storage node refuses a VDI's older tokens before a take-over completes (I6)."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import RetryableError, SheepError, UnreachableError
from sheepfs.core.wire import Op
from sheepfs.net.epoch_checks import ask_group
from sheepfs.net.link import Link
from sheepfs.net.router import Router

log = logging.getLogger(__name__)

FENCE_TIMEOUT_S = 30.0
CALL_TIMEOUT_S = 2.0
RETRY_S = 0.05

Pools = Callable[[], Awaitable[Collection[int]]]
"""Reads the numbers of copies of all layers that a VDI's map may name."""


async def fence_everywhere(
    router: Router, vdi: int, token: int, pools: Pools | None = None
) -> bool:
    """Make every node that may serve `vdi`, now or later, refuse its tokens below `token`.

    A node that was voted out serves nobody, and learns the tokens from a sync member before it
    serves again. One that is silent is waited for until it answers or is voted out. The last
    members of a group are never voted out, though they are down: they may be alive, cut off from
    the leader but not from the former holder, and would have nobody to learn from when they return.
    So they are waited for until one of them is back, from which the others must learn, or a standby
    has taken over. This applies only to pools that the VDI uses. A sick node that has left all
    their groups counts as voted out.

    On return the router has the newest map, whatever the old holder did before.

    Args:
        pools: read only if a last member is down or sick; None: the VDI may use every pool.

    Returns:
        Whether all nodes were fenced. One that is out may still serve a client with an older map.

    Durability: the fences are on disk at every node asked.

    Raises:
        UnreachableError: a node neither answered nor was voted out in time.
        FencedError: a newer holder than `token` is there already.
        SheepError: what `pools` raised, unless it is retryable.
    """
    used: Collection[int] | None = None
    done: set[tuple[int, int]] = set()
    refused: list[SheepError] = []
    with trio.move_on_after(FENCE_TIMEOUT_S):
        while True:
            missing = _missing(router, done, used)
            if used is None and pools and any(_is_out(router, node) for node, _ in missing):
                used = await _read(pools)
                missing = _missing(router, done, used)
            if not missing and await _is_newest(router):
                return all((n.id, n.incarnation) in done for n in router.map.nodes.values())
            async with trio.open_nursery() as nursery:
                for node, _ in missing:
                    if link := router.link(node):
                        nursery.start_soon(_fence_one, link, vdi, token, done, refused)
            if refused:
                raise refused[0]
            if _missing(router, done, used) or not missing:
                with trio.move_on_after(RETRY_S):
                    await router.wait_map()
    silent = ", ".join(str(node) for node, _ in _missing(router, done, used))
    if not silent:
        raise UnreachableError(f"disk {vdi} cannot be taken: cannot read the cluster map from etcd")
    raise UnreachableError(
        f"disk {vdi} cannot be taken: node {silent} does not answer, so it may still accept writes"
        " from the disk's former holder: bring the node back (sheepctl cluster status)"
    )


async def is_token_accepted(
    router: Router, vdi: int, token: int, pool: int, attempt: int = 0
) -> bool:
    """Return True if no later holder had completed its attach when this was called.

    All sync members of one group must say so: one alone may have been voted out without knowing it,
    and the next holder does not fence that one. False: not all of them have answered.

    Args:
        attempt: chooses the group.

    Raises FencedError: there is a later holder.
    """
    pg = (vdi + attempt) % len(router.map.pools[pool])
    return await ask_group(router, (pool, pg), vdi=vdi, token=token)


def _is_out(router: Router, node: int) -> bool:
    return router.map.nodes[node].state is NodeState.DOWN or bool(router.map.sickness(node))


async def _read(pools: Pools) -> Collection[int] | None:
    try:
        return await pools()
    except RetryableError as error:
        log.info("fencing: cannot read which pools the disk uses: %s", error)
        return None


async def _is_newest(router: Router) -> bool:
    """Refresh the map now that all nodes are fenced; return whether it was already current.

    Members of a later epoch may have acknowledged a change to the old holder. A node that was voted
    out in that epoch, and does not know it yet, would serve stale data.
    """
    epoch = router.map.epoch
    try:
        await router.refresh()
    except RetryableError as error:
        log.info("fencing: the cluster map cannot be read: %s", error)
        return False
    return router.map.epoch == epoch


def _missing(
    router: Router, done: set[tuple[int, int]], used: Collection[int] | None
) -> list[tuple[int, int]]:
    """Return the nodes that may serve the VDI and have not refused the old holder yet."""

    def is_member(node: int) -> bool:
        return any(used is None or pool in used for pool, _ in router.map.groups_of(node))

    return [
        (node.id, node.incarnation)
        for node in router.map.nodes.values()
        if (not _is_out(router, node.id) or is_member(node.id))
        and (node.id, node.incarnation) not in done
    ]


async def _fence_one(
    link: Link, vdi: int, token: int, done: set[tuple[int, int]], refused: list[SheepError]
) -> None:
    try:
        await link.call(Op.FENCE, vdi=vdi, token=token, timeout_s=CALL_TIMEOUT_S)
    except RetryableError as error:
        log.info("fencing disk %d: %s", vdi, error)
    except SheepError as error:
        refused.append(error)
    else:
        done.add((link.node, link.incarnation))

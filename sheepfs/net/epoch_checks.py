"""Proof that the members which a client's map names for a group have missed no write.

A node that was voted out and does not know it accepts any client whose map is as old as its own.
So one member's answer proves nothing. That of all does: a group goes on only through one of its
`sync` members, which then refuses the old epoch. So does the map in etcd, for all groups.
Only etcd can speak for a group that a former member may take over (sheepfs.core.unwritten).

Always holds:
- Either proof is enough: losing etcd, or a node, stops no read (I10).
- A group that is not read is not checked (I16).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count

import trio

from sheepfs.core.errors import FencedError, SheepError, Status
from sheepfs.core.wire import FLAG_READER, Header, Op
from sheepfs.net.epoch_proofs import Group, take_mark
from sheepfs.net.link import Answer, Link, next_request
from sheepfs.net.router import Router

log = logging.getLogger(__name__)

ASK_ETCD_AFTER_S = 0.1
CALL_TIMEOUT_S = 2.0
RETRY_S = 0.05
ETCD_RETRY_S = 0.5
COMPLAIN_AFTER_S = 5.0
COMPLAIN_EVERY_S = 60.0


async def confirm_group(router: Router, group: Group, mark: int) -> None:
    """Wait until `router.epochs` covers a group; readers that wait together share one check."""
    proofs = router.epochs
    if proofs.covers(group, mark):
        return
    async with proofs.asking_members[group]:
        if not proofs.covers(group, mark):
            members = partial(_ask_members, router, group, trio.current_time())
            await ask_members_or_etcd(members, partial(_ask_etcd, router, mark))


async def _ask_members(router: Router, group: Group, waits_since: float, attempt: int) -> bool:
    proofs, began = router.epochs, take_mark()
    if await ask_group(router, group):
        proofs.members_agreed(group, began)
        return True
    now = trio.current_time()
    if now - waits_since > COMPLAIN_AFTER_S and now - proofs.complained_at > COMPLAIN_EVERY_S:
        proofs.complained_at = now
        log.warning("a read waits: neither etcd nor all members of group %d answer", group[1])
    return False


async def _ask_etcd(router: Router, mark: int) -> bool:
    async with router.epochs.asking_etcd:
        if not router.epochs.covers_all(mark):
            await router.refresh()
    return router.epochs.covers_all(mark)


async def ask_members_or_etcd(
    members: Callable[[int], Awaitable[bool]], etcd: Callable[[], Awaitable[bool]]
) -> None:
    """Repeat two checks until one passes; etcd is spared while the members answer promptly.

    Args:
        members: takes the number of the attempt.
        etcd: may raise SheepError, which counts as False.
    """

    async def ask_etcd() -> None:
        await trio.sleep(ASK_ETCD_AFTER_S)
        while True:
            with suppress(SheepError):
                if await etcd():
                    nursery.cancel_scope.cancel()
            await trio.sleep(ETCD_RETRY_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask_etcd)
        for attempt in count():
            if await members(attempt):
                break
            await trio.sleep(RETRY_S)
        nursery.cancel_scope.cancel()


async def ask_group(
    router: Router, group: Group, *, vdi: int = 0, token: int = 0, absent: int = 0
) -> bool:
    """Return whether all `sync` members accept the group's epoch, and the token if there is one.

    Args:
        absent: an object of the group that none of them may have. There is no object 0.

    Raises FencedError: the VDI has a later token.
    """
    members = len(router.map.pools[group[0]][group[1]].sync)
    links = _links_to_ask(router, group)
    statuses: list[int] = []
    newer: list[tuple[Link, bytes, int]] = []
    answered = trio.Event()

    def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
        statuses.append(Status.BUSY if header is None else header.status)
        if header is not None and header.status == Status.STALE_EPOCH:
            newer.append((link, bytes(payload or b""), header.epoch))
        if len(statuses) == len(links) or newer or Status.FENCED in statuses:
            answered.set()

    if not links:
        return False
    _ask_each(router, group, links, answer, vdi, token, absent)
    with trio.move_on_after(CALL_TIMEOUT_S):
        await answered.wait()
    if newer:
        router.feed.take(*newer[0])
    if Status.FENCED in statuses:
        raise FencedError("another mount took it over")
    return statuses.count(Status.NOT_FOUND) == members


def try_group(
    router: Router, group: Group, vdi: int, token: int, done: Callable[[bool], None]
) -> None:
    """Like `ask_group`, without the cost of a task. If a member is silent, `done` may never come.

    After False, `ask_group` must find out what is wrong.
    """
    members = len(router.map.pools[group[0]][group[1]].sync)
    links, accepted = _links_to_ask(router, group), []

    def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
        accepted.append(header is not None and header.status == Status.NOT_FOUND)
        if len(accepted) == members:
            done(all(accepted))

    if links and len(links) == members:
        _ask_each(router, group, links, answer, vdi, token)
    else:
        done(False)


def _links_to_ask(router: Router, group: Group) -> list[Link]:
    """Return those to a group's `sync` members; none if only etcd can speak for the group."""
    pool, pg = group
    links = [link for node in router.map.pools[pool][pg].sync if (link := router.link(node))]
    return [] if router.map.mark(pool, pg).nodes else links


def _ask_each(
    router: Router, group: Group, links: list[Link], answer: Answer,
    vdi: int, token: int, absent: int = 0,
) -> None:  # fmt: skip
    pool, pg = group
    known = router.map.pools[pool][pg]
    # Not the map's epoch: a member that lacks a later change of other groups would refuse that.
    fields = {"epoch": known.changed, "pool": pool, "pg": pg, "vdi": vdi, "token": token}
    flags = FLAG_READER if token else 0
    for link in links:
        link.request(Op.STAT, next_request(), answer, b"", flags=flags, oid=absent, **fields)

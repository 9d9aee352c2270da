"""The one place that decides who may take a VDI.

Always holds:
- A lock keeps everybody out. But a VDI without a lock may be in use, too: a holder that cannot
  reach etcd keeps working after its lock has expired (I10). So `holders/<vdi>` names the holder
  until it releases the VDI, and storage nodes say whether that mount still talks to them.
- If the holder may be alive, only a program that wants to write takes the VDI from it, or an
  operator with --force. A reader, a snapshot, a deletion or a resync never does (I6).
- A host that is cut off looks like one without power. A holder counts as dead when a storage node
  saw it exit (the kernel closes the connections of a killed process), or when no node has heard
  from it for `GIVEN_UP_S`. For that, every node that is up must answer.
- A mount outlives its process, and so do its programs and their acknowledged writes. So the exit
  of a process that held the VDI for programs frees it only for a new mount at the same place.
- A VDI that programs have open for writing, or locked against writers, is not rolled back or
  deleted, whether it is held or not.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

import trio

from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.errors import HeldElsewhereError, ProtocolError, SheepError
from sheepfs.core.heartbeat import witnesses
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.quoting import command
from sheepfs.core.records import HolderRecord, LockRecord, OpenerRecord, Purpose, VdiRecord
from sheepfs.core.votes import across_hosts
from sheepfs.core.wire import Op
from sheepfs.metadata.store import Store
from sheepfs.net.router import CONNECT_TIMEOUT_S, PING_EVERY_S, RECONNECT_MAX_S, Router

log = logging.getLogger(__name__)

GIVEN_UP_S = 3600.0
"""A holder that no storage node has heard from for this long is presumed dead."""
RETURNS_WITHIN_S = CONNECT_TIMEOUT_S + RECONNECT_MAX_S
"""A holder that gave up a connection while cut off could not say that it goes on. It seems to have
ended as the network returns, until it reconnects. A dead holder's lock lasts longer anyway."""
ASKED = 5
"""How many of its witnesses to ask about a mount. If none of them hears it, all are asked."""
ASK_TIMEOUT_S = 1.0
ASK_AGAIN_FOR_S = 15.0
"""Time for a slow witness to answer, or for the map to list a dead one as down."""

Answer = Mapping[str, Any]
"""A node's report on a client: `heard`, `ended`, `silent_s` (storaged.net.presence).

`mark_if_partial` adds `is_partial`."""
Ask = Callable[[dict[str, Any]], Awaitable[list[Answer]]]


class Claims:
    """Decides for one mount or tool.

    Attributes:
        client: this mount's id at the storage nodes; empty if it never holds a VDI.
        owner: names this mount in locks.
        ask: queries some storage nodes; None if only etcd is available.
        is_used_here: returns whether this mount holds a VDI itself, whatever etcd knows.
    """

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self.client = self.owner = ""
        self.ask: Ask | None = None
        self.is_used_here: Callable[[int], bool] = lambda vdi: False

    async def check(
        self, name: str, record: VdiRecord, lock: KeyValue | None, purpose: Purpose
    ) -> None:
        """Raise unless the VDI may be taken for this purpose.

        Args:
            record: as just read, before `lock`. The transaction that takes the VDI must require
                that neither has changed.

        Raises:
            HeldElsewhereError: it is in use, or may be; the message says by whom.
            SheepError: etcd does not answer.
        """
        if lock is not None:
            raise held_by(name, lock)
        if purpose is Purpose.USE:
            return
        refusal = await self._refusal(name, record)
        if refusal is not None and await self._is_as_read(name, record):
            raise refusal

    async def check_not_open(self, name: str, vdi: int) -> None:
        """Raise HeldElsewhereError if programs rely on the VDI's bytes. Conditions: see `check`."""
        for opener in await self.openers(vdi):
            how = "open for writing" if opener.writable else "locked against writers"
            raise HeldElsewhereError(
                f"disk {name!r} is in use: it is {how} on {opener.owner}", opener.owner
            )

    async def check_writable(self, name: str, vdi: int) -> None:
        """Raise HeldElsewhereError if `locked_against_writers`. Conditions: see `check`."""
        if owner := await self.locked_against_writers(vdi):
            raise HeldElsewhereError(f"disk {name!r} is locked against writers on {owner}", owner)

    async def locked_against_writers(self, vdi: int) -> str:
        """Return another mount whose reader allows no writer; empty if there is none."""
        owners = (opener.owner for opener in await self.openers(vdi) if opener.denies_writers)
        return next((owner for owner in owners if owner != self.owner), "")

    async def openers(self, vdi: int) -> list[OpenerRecord]:
        """Return the mounts that have a VDI open for writing, or locked against writers."""
        found, _ = await self._store.list(self._keys.opener(vdi))
        return [OpenerRecord.decode(kv.value) for kv in found]

    async def _is_as_read(self, name: str, record: VdiRecord) -> bool:
        """Return False if the holder detached cleanly just after its record was read."""
        found = await self._store.get(self._keys.vdi(name))
        return found is not None and VdiRecord.decode(found.value) == record

    async def _refusal(self, name: str, record: VdiRecord) -> HeldElsewhereError | None:
        """Return why a VDI without a lock is not free, or None if it is."""
        last = await self._last_holder(record)
        if last is None and record.clean:
            return None
        if last is None:
            # A mount of an older version held it, and those register only with the storage nodes.
            answers = await self._answers({"holder": record.id})
            if any(answer.get("holder") not in ("", None, self.client) for answer in answers):
                return HeldElsewhereError(
                    f"disk {name!r} is in use by a mount that cannot reach etcd"
                )
            return None
        if not last.client:
            return None
        if last.client == self.client or (last.resumes and last.owner == self.owner):
            is_used = self.is_used_here(record.id)
            return (
                HeldElsewhereError(f"disk {name!r} is in use here", last.owner) if is_used else None
            )
        answers = await self._settled_answers(last.client)
        if any(answer.get("heard") for answer in answers):
            return HeldElsewhereError(
                f"disk {name!r} is in use by {last.owner}, which does not reach etcd", last.owner
            )
        may_return = last.resumes and _place(last.owner) != _place(self.owner)
        if _is_given_up(answers) or (_has_exited(answers) and not may_return):
            return None
        return HeldElsewhereError(
            f"disk {name!r} may be in use by {last.owner}, which has no contact with any storage"
            " node. If that host is dead, release the disk"
            f" ({command('sheepctl vdi unlock --force', name)})",
            last.owner,
        )

    async def holder(self, record: VdiRecord) -> str:
        """Return the VDI's holder, with or without a lock; empty if there is none.

        Raises: UnreachableError, ProtocolError.
        """
        lock = await self._store.get(self._keys.lock(record.id))
        if lock is not None:
            return held_by("", lock).owner or "another version of sheepfs"
        last = await self._last_holder(record)
        return last.owner if last is not None and last.client else ""

    async def is_written_without_lock(self, vdi: int) -> bool:
        """Return whether another mount, which the storage nodes hear, holds it for programs."""
        found = await self._store.get(self._keys.holder(vdi))
        last = None if found is None else HolderRecord.decode(found.value)
        if last is None or not last.resumes or last.client in ("", self.client):
            return False
        return any(answer.get("heard") for answer in await self._answers({"client": last.client}))

    async def is_silent(self, client: str) -> bool:
        """Return whether all witnesses that are up answer, and none hears a mount."""
        give_up = trio.current_time() + ASK_AGAIN_FOR_S
        was_complete = False
        while True:
            answers = await self._answers({"client": client})
            # A node of an older version does not say.
            if any(answer.get("heard", True) for answer in answers):
                return False
            if _is_complete(answers):
                # It takes two complete answers in a row, with a pause between them. If the network
                # has only just returned, the mount needs that pause to reconnect.
                if was_complete:
                    return True
                was_complete = True
                await trio.sleep(RETURNS_WITHIN_S + PING_EVERY_S)
            elif trio.current_time() < give_up:
                was_complete = False
                await trio.sleep(ASK_TIMEOUT_S)
            else:
                return False

    async def last_owner(self, vdi: int) -> str:
        """Return who attached the VDI last; empty if that mount has released it cleanly."""
        found = await self._store.get(self._keys.holder(vdi))
        return "" if found is None else HolderRecord.decode(found.value).owner

    async def _last_holder(self, record: VdiRecord) -> HolderRecord | None:
        found = await self._store.get(self._keys.holder(record.id))
        last = None if found is None else HolderRecord.decode(found.value)
        if last is None or last.generation != record.generation:
            return None
        # A process that ends in order leaves the VDI clean, and still held for the next one.
        return last if last.resumes or not record.clean else None

    async def _settled_answers(self, client: str) -> list[Answer]:
        """Ask about a client; if it seems to have ended just now, again once it could be back."""
        answers = await self._answers({"client": client})
        ended_s = [answer.get("silent_s", 0.0) for answer in answers if answer.get("ended")]
        if not ended_s or max(ended_s) >= RETURNS_WITHIN_S:
            return answers
        await trio.sleep(RETURNS_WITHIN_S - max(ended_s))
        return await self._answers({"client": client})

    async def _answers(self, question: dict[str, Any]) -> list[Answer]:
        return [] if self.ask is None else await self.ask(question)


def _has_exited(answers: list[Answer]) -> bool:
    return any(answer.get("ended") for answer in answers)


def _is_complete(answers: list[Answer]) -> bool:
    return bool(answers) and not any(answer.get("is_partial") for answer in answers)


def _is_given_up(answers: list[Answer]) -> bool:
    if not _is_complete(answers):
        return False
    return all(answer.get("silent_s", 0.0) > GIVEN_UP_S for answer in answers)


def mark_if_partial(answers: Mapping[int, Answer], asked: Iterable[Node]) -> list[Answer]:
    """Return the nodes' answers, marked if one is missing: that node may still hear the mount."""
    if all(node.id in answers for node in asked if node.state is not NodeState.DOWN):
        return list(answers.values())
    return [{**answer, "is_partial": True} for answer in answers.values()]


def _place(owner: str) -> list[str]:
    """Return host and mount point of `host:pid:mountpoint`."""
    return owner.split(":", 2)[::2]


def asking(router: Router) -> Ask:
    """Return a function that queries a mount's witnesses through a router."""
    connected_by = trio.current_time() + ASK_TIMEOUT_S

    async def ask(question: dict[str, Any]) -> list[Answer]:
        answers: dict[int, Answer] = {}
        known = map(router.map.nodes.__getitem__, witnesses(router.map, question.get("client", "")))
        nodes = across_hosts(known)
        # A program starts its work once it has reached one node. Give the others time to connect.
        with trio.move_on_at(connected_by):
            while not all(router.link(n.id) for n in nodes if n.state is not NodeState.DOWN):
                await router.wait_link()
        for link in list(filter(None, (router.link(node.id) for node in nodes))):
            try:
                answer = await link.call_json(Op.STATUS, question, timeout_s=ASK_TIMEOUT_S)
            except SheepError as error:
                log.debug("node %d did not report on %s: %s", link.node, question, error)
                continue
            if isinstance(answer, dict):
                answers[link.node] = answer
            if len(answers) >= ASKED and any(each.get("heard") for each in answers.values()):
                break
        return mark_if_partial(answers, nodes)

    return ask


def held_by(name: str, lock: KeyValue) -> HeldElsewhereError:
    """Return the error that says who holds a VDI."""
    try:
        found = LockRecord.decode(lock.value)
    except ProtocolError:
        return HeldElsewhereError(f"disk {name!r} is attached by another version of sheepfs")
    return HeldElsewhereError(
        f"disk {name!r} is attached by {found.owner}", found.owner, found.purpose
    )

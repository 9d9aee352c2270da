"""Copies in quarantine, for `sheepctl cluster check`: listed, restored or given up.

Always holds:
- An object is replaced only at the version that the operator's command saw, and the replaced copy
  goes to quarantine itself.
- One row replaces the object, so neither a crash nor a full drive leaves the node without it.
- A block that fails its checksum is restored as damaged.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from heapq import nsmallest
from typing import Any

import trio

from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    RecoveringError,
    UsageError,
)
from sheepfs.core.geometry import describe_oid
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.turns import Turn
from storaged.net.server import Client, json_object
from storaged.replica import comparison
from storaged.replica.layouts import Layout
from storaged.replica.replica import Replica
from storaged.space.pinned_copies import PinnedCopies
from storaged.store.entry import PutAside, quarantined
from storaged.store.format import (
    EMPTY_TABLE,
)
from storaged.store.patch import Patch, PatchBuilder
from storaged.store.rows import Delete
from storaged.store.store import Store
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

LISTED_AT_ONCE = 10_000
ACTIVATION_S = 3.0
RETRY_S = 0.05


class Restoring:
    """QUARANTINE: see docs/internals/wire.md."""

    def __init__(self, replica: Replica, pinned: PinnedCopies) -> None:
        self._replica = replica
        self._local = replica.local
        self._pinned = pinned
        self._releasing = trio.Lock()

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """Answer a request in a task."""
        request = json_object(payload)
        answer = self._replica.requests.answer
        try:
            if what := next((key for key in ("read", "origins", "layout") if key in request), ""):
                answer(client, header, self._send, what, str(request[what]))
            elif "restore" in request:
                copies = [(int(node), str(name)) for node, name in request["restore"]]
                answer(client, header, self._restore, copies)
            elif "release" in request:
                items = {(int(oid), int(version)) for oid, version in request["release"]}
                answer(client, header, self._release, items)
            else:
                more = 2 if "given_up" in request else int("late" in request)
                answer(client, header, self._list, str(request["after"]), more)
        except MALFORMED as error:
            raise UsageError(f"not a request about the quarantine: {error}") from error

    async def _list(self, client: Client, header: Header, after: str, more: int) -> None:
        """`more`: how many of the columns that later releases added are wanted."""

        def piece(items: Sequence[PutAside]) -> list[Any]:
            reported, listed = self._pinned.reported, self._pinned.listed
            return [
                (
                    *item,
                    item[1:] in reported,
                    item.was_newer or item[1:] in listed,
                    *(item.was_newer, item.loss)[:more],
                )
                for item in nsmallest(LISTED_AT_ONCE, (i for i in items if i.name > after))
            ]

        items = await self._local.store.quarantined()
        client.reply_json(header, await trio.to_thread.run_sync(piece, items))

    async def _release(self, client: Client, header: Header, copies: set[tuple[int, int]]) -> None:
        """Stop listing copies that an operator has restored or given up."""
        async with self._releasing:
            items, turn = await self._local.store.quarantined(), Turn()
            for item in items:
                await turn.give_way()
                if item.was_newer and item[1:] in copies:
                    await when_ready(
                        self._replica.store.change, Delete(item.store_name, item.version)
                    )
            await self._replica.durability.flush()
            if self._pinned:
                left = {item[1:] for item in items} - copies
                await self._local.disk.write(self._pinned.keep_only, left)
        client.reply(header)

    async def _send(self, client: Client, header: Header, what: str, name: str) -> None:
        client.reply(header, await self._ask(self._local.gate.node, what, name))

    async def _ask(self, node: int, what: str, name: str) -> bytes:
        """Return a file in a node's quarantine as the reply to a PULL ("read"), or its "layout".

        "origins" is the layout with those. An earlier release ignores that key.
        """
        item = quarantined(name)
        if item is None:
            raise UsageError("not the name of a file in quarantine")
        if node == self._local.gate.node:
            return await self._local.packs.read(_read_copy, item[0], what, PutAside(name, *item))
        keys = (what, "layout") if what == "origins" else (what,)
        peers, request = self._local.peers, json.dumps(dict.fromkeys(keys, name)).encode()
        return (await peers.ask(peers.link(node), Op.QUARANTINE, item[0], request))[1]

    async def _restore(self, client: Client, header: Header, copies: list[tuple[int, str]]) -> None:
        replica, oid = self._replica, header.oid
        replica.gate.check_sync(header)
        replica.gate.check_object(header)
        if any(quarantined(name) != (oid, header.version) for _, name in copies):
            raise UsageError("these files are not copies of that object and version")
        patch, node, name = await self._best(header, copies)
        await self._end_standbys((header.pool, header.pg))

        async def sources() -> Layout:
            return Layout.decode(await self._ask(node, "origins", name))

        def keep_current() -> None:
            replica.gate.check_sync(header)
            if self._local.version(oid) != header.prev or replica.gate.group_of(oid).joining:
                raise RecoveringError(f"{describe_oid(oid)} is being written or resynced")
            if replica.store.has(oid):
                replica.store.keep_copy(oid)

        async with replica.requests.holding(oid):
            await when_ready(keep_current)
            await self._local.patch(oid, patch)
            await replica.rebaser.share(oid, patch, sources)
        await replica.durability.flush()
        replica.counters.restored_objects += 1
        log.warning(
            "%s: restored from quarantine", describe_oid(oid),
            extra=fields(event="restored", object=describe_oid(oid)),
        )  # fmt: skip
        client.reply(header)

    async def _end_standbys(self, group: tuple[int, int]) -> None:
        """Have the map record a write, or a node that misses this one could take over (I8)."""
        gate, deadline = self._replica.gate, trio.current_time() + ACTIVATION_S
        while absent := gate.map.mark(*group).nodes:
            if not gate.map.writable(*group) or trio.current_time() > deadline:
                raise RecoveringError(f"group {group[1]} takes no writes without node {absent[0]}")
            gate.on_refused_use(group)
            await trio.sleep(RETRY_S)

    async def _best(self, header: Header, copies: list[tuple[int, str]]) -> tuple[Patch, int, str]:
        """Read the copy with the most good blocks; every member chooses the same one."""
        patches = []
        for node, name in copies:
            with suppress(CorruptError):
                builder = PatchBuilder(EMPTY_TABLE)
                builder.add(await self._ask(node, "read", name))
                # A new lineage: other copies of this version may hold other unflushed writes.
                patches.append((builder.patch(header.version, header.epoch), node, name))
                if not patches[-1][0].damaged:
                    break
        if not patches:
            raise CorruptError(f"{describe_oid(header.oid)}: no copy in quarantine can be read")
        return max(patches, key=lambda each: len(each[0].differs))


async def _read_copy(store: Store, _oid: int, what: str, copy: PutAside) -> bytes:
    """Answer `Restoring._ask` from this node's quarantine. Raises PacksNeededError."""
    if what == "read":
        whole = await comparison.difference(store, copy.store_name, EMPTY_TABLE, salvage=True)
        return bytes(whole.encode())
    table = await store.table(copy.store_name)
    return Layout.of(table, with_origins=what == "origins").encode(with_packs=False)

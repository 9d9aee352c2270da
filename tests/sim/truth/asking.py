"""Runs the product's `get_health` on a world that stands still.

Always holds: asking changes nothing that a seed depends on. It takes no simulated time, sends no
message, and draws no random number.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from contextvars import Context
from functools import cache
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import trio
from trio.testing import MockClock

from fakes.drive import answer
from fakes.memory_etcd import FakeEtcd
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import Health, get_health
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.node_status import NO_ANSWER, REFUSED
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sim.machine import HOST, SimEtcdServer
from sim.network import SimHost
from sim.truth.copies import Daemons, view_of
from sim.world import SimNode, World
from storaged.wiring import Services


class Viewpoint(NamedTuple):
    """What a host can ask: an etcd, and all addresses of nodes but the `silent` ones."""

    etcd: SimEtcdServer
    silent: frozenset[str]


class _Etcd(FakeEtcd):
    async def _call(self) -> None:
        """Expire no lease, because that would wake the world's tasks."""


class _Link:
    """A daemon that answers. Make it in the world's thread, to which the store belongs."""

    def __init__(self, node: SimNode, services: Services, views: ExitStack) -> None:
        self._view = cache(lambda: views.enter_context(view_of(node)))
        self._services = services
        HOST.set(node.host)
        # A status must not use up a planned fault, or refresh what the store knows of its space.
        with (
            patch.object(node.process, "_before", lambda name: None),
            patch.dict(vars(services._objects._space)),
        ):
            self._status = json.dumps(services._status())

    async def call_json(self, op: Op, question: dict | None = None) -> dict:
        assert op is Op.STATUS, f"health asks for {op!r}, which this stand-in must learn"
        return self._services._answer(question) if question else json.loads(self._status)

    async def call(self, op: Op, payload: bytes, *, oid: int, offset: int, span: int, **_):
        """Serve a disk's map from the drive."""
        try:
            view = self._view()
        except OSError as error:
            raise UnreachableError(str(error)) from error
        if op is Op.EXTENTS:
            filled = sum(1 << block for block in view.places(oid))
            return None, filled.to_bytes(BLOCKS_PER_OBJECT // 8, "little")
        assert op is Op.READ, f"health asks for {op!r}, which this stand-in must learn"
        (data,) = answer(view.read, [(oid, offset, span)])
        if isinstance(data, SheepError):
            raise data
        return None, data


def ask_health(
    world: World, daemons: Daemons, viewpoint: Viewpoint, asker: SimHost
) -> Health | None:
    """Return the health as `asker` gets it; None if it gets an error."""
    links, views = {}, ExitStack()
    for node, services in daemons.items():
        try:
            links[node.address] = Context().run(_Link, node, services, views)
        except SheepError:
            continue  # Its drive has just failed.

    @asynccontextmanager
    async def connect(address: str, cluster: str):
        if address in viewpoint.silent:
            raise UnreachableError(NO_ANSWER)
        if address not in links:
            raise UnreachableError(REFUSED)
        yield links[address]

    async def ask() -> Health | None:
        HOST.set(asker)
        catalog = Catalog(store := _Etcd(viewpoint.etcd), world.keys)
        try:
            config = await catalog.config()
            with views:
                return await get_health(Session(store, world.keys, catalog, config, connect))
        except SheepError:
            return None

    return _run_apart(ask)


def _run_apart(work: Callable[[], Awaitable[Health | None]]) -> Health | None:
    """Run `work` in an event loop of its own, which needs a thread of its own."""
    with (
        patch.object(trio._core._run, "_r", Random(0)),
        patch.object(trio, "sleep", lambda seconds: trio.lowlevel.checkpoint()),
        ThreadPoolExecutor(1) as thread,
    ):
        return thread.submit(trio.run, work, clock=MockClock(autojump_threshold=0)).result()

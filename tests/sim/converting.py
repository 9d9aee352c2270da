"""Nodes that begin with object files, and change to segments when they start again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from random import Random
from unittest.mock import patch

import trio

from sim.world import DEADLINE_S, POLL_S, World
from storaged import daemon
from storaged.engine.converting.evidence import Evidence
from storaged.engine.converting.ledger import Ledger
from storaged.engine.converting.objects import ConvertingObjects
from storaged.engine.opening import FILES, SEGMENTS, open_store
from storaged.store import superblock

_EVENTS = {
    "converted files": (Ledger, "converted"),
    "deleted files": (Ledger, "doom"),
    "resynced suspects": (Evidence, "patched"),
    "accepted suspects": (Evidence, "accepted"),
}
RESUMED = "resumed conversions"
EXPECTED = (*_EVENTS, RESUMED)


class Conversions:
    """`pause_s`: before each file that no request waits for."""

    def __init__(self, pause_s: float = 0, is_due: Callable[[], bool] = lambda: True) -> None:
        self.pause_s, self.is_due = pause_s, is_due
        self.seen = Counter[str]()
        self.stores = {}
        """Each disk's latest."""

    def _open(self, *arguments, engine, disk):
        has_run = superblock.NAME in disk.listdir("")
        engine = SEGMENTS if has_run and self.is_due() else FILES
        store = self.stores[disk.disk] = open_store(*arguments, engine=engine, disk=disk)
        if store.directory.superblock.is_converting and not store.directory.is_store_new:
            self.seen[RESUMED] += 1
        return store

    async def finish(self, world: World) -> None:
        """Wait until all that have begun have ended, and left no file."""
        self.pause_s = 0
        for node in world.nodes:
            with trio.fail_after(DEADLINE_S):
                while self.stores[node.disk].directory.superblock.is_converting:
                    await trio.sleep(POLL_S)
            if self.stores[node.disk].directory.superblock.has_segments:
                assert not node.disk.paths("objects") + node.disk.paths("quarantine")

    @contextmanager
    def installed(self) -> Iterator[Conversions]:
        """Apply to all nodes in the block."""
        run, check = ConvertingObjects.run, World.check_replicas

        async def run_slowly(store, turn):
            async def late_turn(size_bytes):
                began = trio.current_time()
                while trio.current_time() < began + self.pause_s:
                    await trio.sleep(0.3)
                await turn(size_bytes)

            await run(store, late_turn)

        async def check_converted(world, named):
            await self.finish(world)
            await world.wait_whole()
            await check(world, named)

        def counted(event, function):
            def call(*arguments):
                self.seen[event] += 1
                return function(*arguments)

            return call

        with ExitStack() as stack:
            for owner, name, value in (
                (daemon, "open_store", self._open),
                (ConvertingObjects, "run", run_slowly),
                (World, "check_replicas", check_converted),
                *((*where, counted(event, getattr(*where))) for event, where in _EVENTS.items()),
            ):
                stack.enter_context(patch.object(owner, name, value))
            yield self


def drawn(seed: int, seen: Counter[str]) -> AbstractContextManager[Conversions]:
    """Install a seed's conversions, and count each of `EXPECTED`."""
    rng = Random(f"conversion {seed}")
    share = rng.choice((0.4, 1.0))
    conversions = Conversions(rng.choice((0.0, 1.0, 30.0)), lambda: rng.random() < share)
    conversions.seen = seen
    return conversions.installed()

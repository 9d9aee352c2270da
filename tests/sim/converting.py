"""Nodes that begin as daemons of a release, and convert their files when they start again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib import import_module
from itertools import count
from pkgutil import resolve_name
from random import Random
from unittest.mock import patch

import trio

from sim import world as worlds
from sim.world import DEADLINE_S, POLL_S, World
from storaged import daemon
from storaged.engine.converting.evidence import Evidence
from storaged.engine.converting.ledger import Ledger
from storaged.engine.converting.objects import ConvertingObjects
from storaged.engine.opening import open_store
from storaged.store import superblock

_EVENTS = {
    "converted files": (Ledger, "converted"),
    "deleted files": (Ledger, "doom"),
    "resynced suspects": (Evidence, "patched"),
    "accepted suspects": (Evidence, "accepted"),
}
RESUMED = "resumed conversions"
EXPECTED = (*_EVENTS, RESUMED)
_DETERMINED = (
    "sheepfs.net.connection.perf_counter_ns",
    "sheepfs.net.link.uuid4",
    "sheepfs.net.router.uuid4",
    "storaged.client.perf_counter_ns",
    "storaged.replica.batched_reads.perf_counter_ns",
    "storaged.replica.diskwork.start_thread",
    "storaged.wiring.RecoveryRecord",
)
"""What `determined` replaces in this version. The release uses the same."""


def _ours(name, *arguments, **options):
    return resolve_name(name)(*arguments, **options)


class Conversions:
    """`pause_s`: before each file that no request waits for. Make it outside `determined`."""

    def __init__(self, pause_s: float = 0, is_due: Callable[[], bool] = lambda: True) -> None:
        self.pause_s, self.is_due = pause_s, is_due
        self.seen = Counter[str]()
        self.stores = {}
        """Each disk's latest."""
        self._released = import_module("released.storaged.daemon")  # That takes a second.

    def _daemon(self, options, machine):
        disk = machine.disk.disk
        is_ours = disk.exists("manifest") or (disk.exists(superblock.NAME) and self.is_due())
        return (daemon if is_ours else self._released).Daemon(options, machine)

    def _open(self, *arguments, disk, **options):
        store = self.stores[disk.disk] = open_store(*arguments, disk=disk, **options)
        if store.directory.superblock.is_converting and not store.directory.is_store_new:
            self.seen[RESUMED] += 1
        return store

    async def finish(self, world: World) -> None:
        """Wait until all that have begun have ended, and left no file."""
        self.pause_s = 0
        for node in (node for node in world.nodes if node.disk in self.stores):
            with trio.fail_after(DEADLINE_S):
                while self.stores[node.disk].directory.superblock.is_converting:
                    await trio.sleep(POLL_S)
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
            self.is_due = lambda: True
            for node in (node for node in world.nodes if node.disk not in self.stores):
                await node.stop()
                while node.disk not in self.stores:
                    await trio.sleep(POLL_S)
                await world.wait_whole()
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
                (worlds, "Daemon", self._daemon),
                (daemon, "open_store", self._open),
                (ConvertingObjects, "run", run_slowly),
                (World, "check_replicas", check_converted),
                *((*where, counted(event, getattr(*where))) for event, where in _EVENTS.items()),
            ):
                stack.enter_context(patch.object(owner, name, value))
            for name, value in (
                ("sheepfs.net.link._numbers", count(1 << 20)),
                ("storaged.store.intent_log.MAX_BLOCKS", 256),
                *((name, partial(_ours, name)) for name in _DETERMINED),
            ):
                stack.enter_context(patch(f"released.{name}", value))
            yield self


def drawn(seed: int, seen: Counter[str]) -> AbstractContextManager[Conversions]:
    """Install a seed's conversions, and count each of `EXPECTED`."""
    rng = Random(f"conversion {seed}")
    share = rng.choice((0.4, 1.0))
    conversions = Conversions(rng.choice((0.0, 1.0, 30.0)), lambda: rng.random() < share)
    conversions.seen = seen
    return conversions.installed()

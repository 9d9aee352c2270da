"""Faults for a volume: abandoned snapshots, full nodes and restarts."""

from __future__ import annotations

import pytest
import trio

from fakes.static_mount import StaticMount
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.core.wire import Op
from sheepfs.volume.capture import Captured, capture
from sheepfs.volume.together import Together
from unit.sheepfs.volume.cached_writes import BLOCK

B, C, ZEROS = b"b" * BLOCK, b"c" * BLOCK, bytes(BLOCK)


class GivenUp(Together):
    """Another disk of the same moment could not be frozen; or nobody waits for the snapshot."""

    def __init__(self) -> None:
        self.has_begun = False

    async def meet(self) -> None:
        """Fail once the record has both layers."""
        if self.has_begun:
            raise SheepError("given up")


async def give_up_snapshot(mount: StaticMount) -> None:
    together = GivenUp()

    async def begin(layer: int) -> tuple[int, int]:
        together.has_begun = True
        upcoming = mount.etcd.new_layer()
        mount._change(layer=layer, next=upcoming)
        return upcoming, mount.etcd.new_layer()

    async def commit(_: Captured) -> None:
        raise AssertionError("it was given up")

    with pytest.raises(SheepError, match="given up"):
        await mount.volume.as_holder(lambda held: capture(held, begin, commit, together))


class Space:
    """Node 1's free space, which another program can take without warning."""

    def __init__(self, cluster):
        node = cluster.nodes[1]
        self._probe = node.probe
        self._write, node.store.write = node.store.write, self._count
        self.refusals = 0
        self.is_full = True

    def _set_full(self, is_full):
        (self._probe.fill_unnoticed if is_full else self._probe.free)()

    is_full = property(fset=_set_full)

    def _count(self, *arguments, **options):
        try:
            self._write(*arguments, **options)
        except NoSpaceError:
            self.refusals += 1
            raise

    async def refuses(self):
        before = self.refusals
        await wait_until(lambda: self.refusals > before + 1)


async def restart(mount):
    await mount.end()
    following = StaticMount(mount.cluster, mount.etcd, mount)
    await following.start()
    with trio.fail_after(DEADLINE_S):
        await following.volume.attach()
    return following


def answer_writes(cluster, handler=None):
    for node in cluster.nodes.values():
        node.server.handlers[Op.WRITE] = handler or node.replica.handle

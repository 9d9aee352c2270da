"""What a mount has open, when its process ends."""

from __future__ import annotations

from typing import cast

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.connecting import fetch_map
from sheepfs.cluster.open_volumes import OpenVolumes
from sheepfs.core.keys import Keys
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.router import Router
from sheepfs.runtime.journal import Journal
from sheepfs.volume.volume import Volume

KEYS = Keys("test")


class Held:
    """A VDI that can be flushed, unless it is stalled."""

    def __init__(self, name: str, stalled: str = "") -> None:
        self.name = name
        self.stalled = stalled
        self.is_let_go = False

    async def detach(self) -> None:
        if self.stalled:
            await trio.sleep_forever()
        self.is_let_go = True


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_a_stalled_vdi_does_not_keep_others_from_being_let_go(
    fake_etcd: FakeEtcd, nursery: trio.Nursery, autojump_clock: MockClock, is_leaving: bool
) -> None:
    """Only who leaves the mount to the next process ends without it."""
    volumes = OpenVolumes(
        Catalog(fake_etcd, KEYS), Router("c" * 32, lambda: fetch_map(fake_etcd, KEYS)),
        "host:1:/mnt", nursery, Journal(), lambda: None,
    )  # fmt: skip
    held = [Held("one", "node 3 does not answer"), Held("two"), Held("three")]
    volumes._volumes = {number: cast(Volume, volume) for number, volume in enumerate(held)}
    volumes.attachments.is_leaving = is_leaving
    with trio.move_on_after(60) as scope:
        await volumes.close()
    assert [volume.is_let_go for volume in held] == [False, True, True]
    assert scope.cancelled_caught != is_leaving

"""What a node that joins learns of fenced holders."""

from __future__ import annotations

import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from fakes.static_cluster import PG_COUNT, static_cluster
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.fence_table import FenceTable
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.net.object_lists import TIMEOUT_S, learn_fences
from sheepfs.runtime.tasks import gather
from storaged.net.server import Client


@pytest.mark.usefixtures("short_pieces")
async def test_all_fences_are_learned_however_many_they_are(tmp_path: Path) -> None:
    known = {vdi: 100 + vdi for vdi in (7, 2, 9, 5, 3)}
    async with static_cluster(tmp_path, 2) as (cluster, _):
        source, node = cluster.nodes[1], cluster.nodes[2]
        source.replica.fences.learn(known)
        asked: list[int] = []

        def handle(client: Client, header: Header, payload: Buffer) -> None:
            if not header.pool:
                asked.append(header.prev)
            source.replica.handle(client, header, payload)

        source.server.handlers[Op.LIST] = handle
        cluster.publish([1], [2])
        await wait_until(lambda: node.joined)
        assert node.directory.tokens() == known
        assert asked == [0, 4, 8]


@pytest.mark.usefixtures("short_pieces")
async def test_fences_that_are_known_are_not_told_again(tmp_path: Path) -> None:
    tokens = {vdi: 100 + vdi for vdi in range(2, 9)}
    async with static_cluster(tmp_path, 1, 1) as (cluster, router):
        cluster.nodes[1].replica.fences.learn(tokens)
        link = router.link(1)
        assert link is not None
        for known, told in (
            (tokens, []),
            (tokens | {4: 103}, [{4: 104, 5: 105}]),
            ({vdi: tokens[vdi] for vdi in (2, 3, 5, 6, 7, 8)}, [{4: 104, 5: 105}]),
            (tokens | {9: 1}, [{8: 108}]),
        ):
            table = FenceTable(known)
            pieces: list[dict[int, int]] = []
            await learn_fences(link, cluster.map.epoch, table, pieces.append)
            assert pieces == told


async def test_a_node_that_hangs_holds_up_only_its_own_groups(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        hung, node = cluster.nodes[1], cluster.nodes[3]
        hung.server.handlers[Op.LIST] = lambda client, header, payload: None
        cluster.publish([1, 2], [3])
        joins = node.replica.local.joins
        own = [
            joins.of_group(3, pg)
            for pg in range(PG_COUNT)
            if node.replica.peers.source(3, pg).node != hung.node
        ]
        assert 0 < len(own) < PG_COUNT
        await wait_until(lambda: all(join.knows_fences for join in own), TIMEOUT_S - 1)


async def test_fences_that_are_learned_are_saved_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with static_cluster(tmp_path, 1, 1) as (cluster, _):
        replica = cluster.nodes[1].replica
        disk = replica.directory.disk
        sync = disk.fdatasync
        synced: list[int] = []

        def counted(fd: int) -> None:
            synced.append(fd)
            sync(fd)

        monkeypatch.setattr(disk, "fdatasync", counted)
        learned = {vdi: 1000 + vdi for vdi in range(2, 502)}
        replica.fences.learn(learned)
        await replica.fences.save()
        assert replica.directory.tokens() == learned
        assert len(synced) == 2, "one for each of the two files"


async def test_fences_that_wait_for_the_drive_share_its_next_sync(tmp_path, nursery):
    async with static_cluster(tmp_path, 1, 1) as (cluster, router):
        node, vdis, have_arrived = cluster.nodes[1], list(range(1, 21)), threading.Event()
        set_tokens = node.directory.set_tokens

        def slow_drive(tokens):
            have_arrived.wait(DEADLINE_S)
            set_tokens(tokens)

        async def release_drive():
            await wait_until(lambda: len(node.replica.fences.holders) == len(vdis))
            have_arrived.set()

        async def fence(vdi):
            await router.link(1).call(Op.FENCE, vdi=vdi, token=7, timeout_s=DEADLINE_S)
            assert node.directory.tokens()[vdi] == 7

        node.directory.set_tokens = Mock(wraps=slow_drive)
        nursery.start_soon(release_drive)
        await gather(fence, vdis)
        assert node.directory.set_tokens.call_count in (1, 2)


async def test_a_fence_needs_no_room_for_those_learned_from_peers(tmp_path):
    async with static_cluster(tmp_path, 1, 1) as (cluster, router):
        node = cluster.nodes[1]
        set_tokens = node.directory.set_tokens

        def nearly_full_drive(tokens):
            if len(tokens) > 10:
                raise NoSpaceError("the drive is full")
            set_tokens(tokens)

        node.directory.set_tokens = nearly_full_drive
        node.replica.fences.learn(dict.fromkeys(range(1, 1000), 5))
        await router.link(1).call(Op.FENCE, vdi=1, token=7, timeout_s=DEADLINE_S)
        assert node.directory.tokens() == {1: 7}

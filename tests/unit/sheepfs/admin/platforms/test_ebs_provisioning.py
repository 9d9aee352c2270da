"""The API's operations for services, called as a driver would: without Amazon's protocol."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.disks.snapshots import get as get_snapshot
from sheepfs.admin.platforms.ebs import provisioning
from sheepfs.admin.platforms.ebs.changed_blocks import (
    Block,
    allocated_blocks,
    changed_blocks,
    read_block,
)
from sheepfs.admin.platforms.ebs.client_tokens import ClientToken, reserve_id
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK, PendingSnapshots
from sheepfs.admin.platforms.ebs.records import PendingFacts
from sheepfs.admin.platforms.ebs.snapshot_cache import Images
from sheepfs.admin.platforms.ebs.snapshot_upload import NotPendingError, SnapshotUploads
from sheepfs.core.errors import ConflictError, UsageError
from sim.two_hosts import Two, tell_two


async def client_of(two: Two) -> Client:
    return Client.over(two.other, await two.other.catalog.config())


def test_a_retry_with_the_same_token_finds_its_clone() -> None:
    async def story(two: Two) -> None:
        client, size = await client_of(two), 2 << 30
        token = ClientToken("driver", "create", "pvc-1", {"size": size})
        kept = {"owner": "a", "sheepfs.driver": "1"}

        async def create(token: ClientToken) -> int:
            made = await provisioning.create_vdi(client, size, kept, source=two.vdi, token=token)
            assert (made.size, made.record.attributes) == (size, kept)
            return made.id

        first = await create(token)
        assert await create(token) == first
        assert await create(replace(token, user="another")) != first
        with pytest.raises(ConflictError, match="other parameters"):
            await create(replace(token, parameters={}))
        await vdis.delete(client, first)
        with pytest.raises(ConflictError, match="was deleted"):
            await create(token)

    tell_two(story)


def test_an_upload_becomes_a_snapshot_whose_blocks_are_listed_in_pages() -> None:
    async def story(two: Two) -> None:
        client = await client_of(two)
        pending = PendingSnapshots(two.other, client.session.ids)
        uploads, item = SnapshotUploads(two.other, pending), await reserve_id(client.catalog)
        await pending.start(PendingFacts(item, 32 * BLOCK, 60), {}, None)

        def refuse(count: int, _digest: bytes) -> None:
            raise UsageError(f"only {count}")

        async with trio.open_nursery() as nursery:
            await nursery.start(uploads.run)
            async with uploads.take(item) as turn:
                await turn.put(1, b"a" * BLOCK, b"1" * 32)
            with pytest.raises(UsageError, match="only 1"):
                await uploads.complete(item, refuse)
            async with uploads.take(item) as turn:
                await turn.put(20, b"b" * BLOCK, b"2" * 32)
            await uploads.complete(item, lambda *_: None)
            with pytest.raises(NotPendingError):
                async with uploads.take(item):
                    pass
            nursery.cancel_scope.cancel()

        images = Images(two.other.router, lambda number: get_snapshot(client, number))
        image = await images.get(item)
        page = await allocated_blocks(image, 0, 1, 60)
        assert (page.blocks, page.next_start) == ((Block(1, False, True),), 20)
        page = await changed_blocks(images.nothing(), image, 20, 1, 60)
        assert (page.blocks, page.next_start) == ((Block(20, False, True),), None)
        assert await read_block(image, 20) == b"b" * BLOCK

    tell_two(story)


def test_an_upload_on_a_parent_has_only_its_own_attributes() -> None:
    async def story(two: Two) -> None:
        client = await client_of(two)
        pending = PendingSnapshots(two.other, client.session.ids)
        parent, item = await snapshots.create(client, "v1.raw"), await reserve_id(client.catalog)
        await pending.start(PendingFacts(item, parent.size, 60), {"a": "b"}, parent.record)
        await pending.finish(await pending.seal(await pending.find(item)))
        assert (await snapshots.get(client, item)).record.attributes == {"a": "b"}

    tell_two(story)

"""The EBS direct APIs on simulated clusters, by what botocore writes and reads."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from botocore.exceptions import ClientError

from e2e.soak import slow
from ebs.access_keys import KeyRing
from ebs.api import Api
from ebs.direct import Tokens
from ebs.resources import GIB, Service
from ebs.writer_turns import WriterTurns
from fakes.aws_client import AwsClient, read, signed_by_path
from sheepfs.admin.disks import vdis
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK, LOOK_S
from sheepfs.admin.platforms.ebs.records import EbsSettings
from sheepfs.admin.platforms.ebs.snapshot_cache import KNOWN_S
from sheepfs.core.errors import ObjectNotFoundError, OutcomeUnknownError
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.volume.volume import Volume
from unit.tools.ebs.ebs_direct import Direct, block
from unit.tools.ebs.ebs_shop import READER, ZONE, Shop, in_shop

pytestmark = slow


@asynccontextmanager
async def second_service(shop: Shop) -> AsyncIterator[Direct]:
    """Run another service on the same cluster, and give its client."""
    cluster, keys = shop.two.one, KeyRing(shop.two.one.catalog)
    service = Service(cluster, EbsSettings(), None, Path())
    async with trio.open_nursery() as nursery:
        await nursery.start(keys.run)
        await nursery.start(service.turns.run)
        api = Api(service, keys, lambda: datetime.now().timestamp())
        yield Direct(shop, AwsClient(api))
        nursery.cancel_scope.cancel()


def test_a_snapshot_of_blocks_becomes_a_volume() -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        blocks = {0: block(b"a"), 9: block(b"b"), 2047: block(b"c")}
        tags = [{"Key": "Name", "Value": "up"}]
        start: dict[str, Any] = {"ClientToken": "t", "Tags": tags, "Description": "by blocks"}
        snapshot = await direct.start(**start)
        (shown,) = (await shop("DescribeSnapshots"))["Snapshots"]
        assert (shown["SnapshotId"], shown["State"], shown["Tags"]) == (snapshot, "pending", tags)
        assert await shop.ids() == [shop.v1], "what comes is no volume yet"
        assert await shop.code("DeleteVolume", VolumeId=shown["VolumeId"]) == (
            "InvalidVolume.NotFound"
        )
        for index, data in blocks.items():
            await direct.put(snapshot, index, b"wrong".ljust(BLOCK))
            await direct.put(snapshot, index, data)
        assert await direct.start(**start) == snapshot
        for _ in range(2):  # The first answer may get lost.
            await direct.complete(snapshot, blocks)
        (done,) = (await shop("DescribeSnapshots"))["Snapshots"]
        assert (done["State"], done["VolumeSize"], done["Tags"]) == ("completed", 1, tags)
        assert (done["Description"], done["VolumeId"]) == ("by blocks", shown["VolumeId"])
        assert await direct.blocks(snapshot) == blocks
        volume = await shop("CreateVolume", AvailabilityZone=ZONE, SnapshotId=snapshot)
        record, _ = await shop.catalog.vdis.get(f"{volume['VolumeId']}.raw")
        assert record.size == GIB
        async with shop.two.other.opened(record.id) as opened:
            assert await read_bytes(opened, 9 * BLOCK - 1, 2) == b"\0b"
        assert await direct.start(**start) == snapshot
        assert len(await shop.catalog.vdis.all()) == 2
        assert (await shop("ListVolumesInRecycleBin"))["Volumes"] == []
        await shop("DeleteSnapshot", SnapshotId=snapshot)
        found = await direct.refused("StartSnapshot", VolumeSize=1, **start)
        assert (found[0], "deleted" in found[1]) == ("ConflictException", True)

    in_shop(story)


def test_changed_blocks_lead_from_one_snapshot_to_the_next() -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        old = {0: block(b"a"), 1: block(b"a"), 9: block(b"a"), 10: block(b"a")}
        first = await direct.made(old)
        new = {1: block(b"b"), 9: bytes(BLOCK), 100: block(b"b")}
        second = await direct.made(new, ParentSnapshotId=first)
        both = {"FirstSnapshotId": first, "SecondSnapshotId": second}
        found = (await direct("ListChangedBlocks", **both))["ChangedBlocks"]
        ways = {
            each["BlockIndex"]: ("FirstBlockToken" in each, "SecondBlockToken" in each)
            for each in found
        }
        assert ways == {1: (True, True), 9: (True, False), 100: (False, True)}
        for each in found:
            if token := each.get("SecondBlockToken"):
                index = each["BlockIndex"]
                answer = await direct(
                    "GetSnapshotBlock", SnapshotId=second, BlockIndex=index, BlockToken=token
                )
                assert answer["BlockData"].read() == new[index]
        found = (await direct("ListChangedBlocks", SecondSnapshotId=second))["ChangedBlocks"]
        assert [each["BlockIndex"] for each in found] == [0, 1, 10, 100]
        assert all("FirstBlockToken" not in each for each in found)

    in_shop(story)


def test_pages_follow_each_other_without_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        async with shop.two.other.opened(shop.two.vdi) as _:
            for index in range(0, 250, 2):
                await shop.two.write(b"x", index * BLOCK)
        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]

        async def pages(most: int) -> list[list[int]]:
            found: list[list[int]] = []
            token: dict[str, str] = {}
            while True:
                answer = await direct(
                    "ListSnapshotBlocks", SnapshotId=snapshot, MaxResults=most, **token
                )
                found.append([each["BlockIndex"] for each in answer["Blocks"]])
                if "NextToken" not in answer:
                    return found
                token = {"NextToken": answer["NextToken"]}

        wanted = list(range(0, 250, 2))
        assert await pages(100) == [wanted[:100], wanted[100:]]
        with monkeypatch.context() as hurried:
            hurried.setattr("ebs.direct.PAGE_S", -1.0)
            assert [index for page in await pages(100) for index in page] == wanted
        answer = await direct("ListSnapshotBlocks", SnapshotId=snapshot, StartingBlockIndex=201)
        assert [each["BlockIndex"] for each in answer["Blocks"]] == wanted[101:]
        found = await direct.refused(
            "ListSnapshotBlocks", SnapshotId=snapshot, NextToken=Tokens("pages").make(0)
        )
        assert found[0] == "ValidationException"

    in_shop(story)


def test_blocks_are_read_on_without_etcd_and_never_as_zeros(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        before = await direct.blocks(snapshot)
        assert before == {0: (b"a" * 4096).ljust(BLOCK, b"\0")}
        await trio.sleep(KNOWN_S)
        shop.two.world.clients["other"].partition(silent=True)
        assert await direct.blocks(snapshot) == before
        shop.two.world.clients["other"].heal()

        async def lost(*_: object) -> bytes:
            raise ObjectNotFoundError("no node has it")

        monkeypatch.setattr(ObjectReader, "fetch", lost)
        asked = {"SnapshotId": snapshot, "BlockIndex": 0, "BlockToken": Tokens(snapshot).make(0)}
        found = await direct.refused("GetSnapshotBlock", **asked)
        assert found[0] == "InternalServerException"

    in_shop(story)


def test_what_is_no_good_block_is_refused_and_changes_nothing() -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        snapshot = await direct.start()
        good = direct.brings(snapshot, 3, block(b"a"))
        short = direct.brings(snapshot, 3, b"a" * 100)
        for changes, code, reason in (
            (short, "ValidationException", "has 524288 bytes"),
            ({"DataLength": 5}, "ValidationException", "has 524288 bytes"),
            ({"BlockIndex": 2048}, "ValidationException", "beyond the end"),
            ({"SnapshotId": "snap-0123"}, "ValidationException", "no pending snapshot"),
            # Over plain HTTP the signature covers the block, too.
            ({"BlockData": block(b"b")}, "InvalidSignatureException", "x-amz-Checksum"),
            ({"Checksum": "YQ=="}, "IncompleteSignatureException", "SHA-256"),
        ):
            found = await direct.refused("PutSnapshotBlock", **good | changes)
            assert (found[0], reason in found[1]) == (code, True), (changes, found)
        # Over HTTPS it does not.
        request = signed_by_path("PutSnapshotBlock", good, url="https://x")
        reply = await shop.api.answer(request._replace(body=block(b"b")))
        with pytest.raises(ClientError, match="x-amz-Checksum is not") as caught:
            read("ebs", "PutSnapshotBlock", reply)
        response: Any = caught.value.response
        assert response["Reason"] == "INVALID_BLOCK"
        unsigned = await shop.api.answer(request._replace(headers=[]))
        assert unsigned.headers["x-amzn-errortype"] == "MissingAuthenticationTokenException"
        reader = Direct(shop, AwsClient(shop.api, READER))
        assert (await reader.refused("PutSnapshotBlock", **good))[0] == "AccessDeniedException"
        assert (await reader.refused("StartSnapshot", VolumeSize=1))[0] == "AccessDeniedException"
        done = {"SnapshotId": snapshot}
        found = await direct.refused("CompleteSnapshot", ChangedBlocksCount=1, **done)
        assert "0 blocks were written" in found[1]
        await direct.put(snapshot, 3, block(b"a"))
        found = await direct.refused(
            "CompleteSnapshot", ChangedBlocksCount=1, Checksum=good["Checksum"], **done
        )
        assert "x-amz-Checksum" in found[1]
        await direct.complete(snapshot, {3: block(b"a")})
        found = await direct.refused("PutSnapshotBlock", **good)
        assert "no pending snapshot" in found[1]
        token = Tokens(snapshot).make(4)
        found = await direct.refused(
            "GetSnapshotBlock", SnapshotId=snapshot, BlockIndex=3, BlockToken=token
        )
        assert found[0] == "ValidationException"

    in_shop(story)


def test_a_pending_snapshot_without_blocks_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(shop: Shop) -> None:
        direct = Direct(shop)
        monkeypatch.setattr("ebs.direct.MINUTE_S", 1)
        short, long = await direct.start(Timeout=10), await direct.start(Timeout=600)
        for snapshot in (short, long):
            await direct.put(snapshot, 0, block(b"a"))
        assert len((await shop("DescribeSnapshots"))["Snapshots"]) == 2
        with monkeypatch.context() as wrong_clock:
            wrong_clock.setattr(time, "time", lambda right=time.time: right() + 86400)
            await trio.sleep(2 * LOOK_S + 11)  # The timeout counts from the first look.
        (left,) = (await shop("DescribeSnapshots"))["Snapshots"]
        assert left["SnapshotId"] == long
        found = await direct.refused("PutSnapshotBlock", **direct.brings(short, 0, block(b"a")))
        assert found[0] == "ValidationException"
        await shop("DeleteSnapshot", SnapshotId=long)
        assert [name for name, _, _ in await shop.catalog.vdis.all()] == ["v1.raw"]
        reserved, _ = await shop.catalog.store.list(shop.catalog.keys.reserved)
        assert [kv for kv in reserved if not kv.key.startswith(shop.catalog.keys.activity)] == []

    in_shop(story)


async def patiently(action: Callable[[], Awaitable[None]]) -> None:
    """Try again as clients do."""
    with trio.fail_after(60):
        while True:
            try:
                return await action()
            except ClientError as error:
                if "InternalServerException" not in str(error):
                    raise


def test_the_blocks_of_a_service_that_is_cut_off_are_there() -> None:
    async def story(shop: Shop) -> None:
        here = Direct(shop)
        blocks = {0: block(b"a"), 1: block(b"b")}
        async with second_service(shop) as there:
            snapshot = await there.start()
            await there.put(snapshot, 0, blocks[0])
            shop.two.isolate()
            await patiently(partial(here.put, snapshot, 1, blocks[1]))
            await patiently(partial(here.complete, snapshot, blocks))
        assert await here.blocks(snapshot) == blocks

    in_shop(story)


def test_another_service_goes_on_with_a_snapshot() -> None:
    async def story(shop: Shop) -> None:
        here = Direct(shop)
        blocks = {index: block(b"%d" % (index % 10)) for index in range(12)}
        async with second_service(shop) as there:
            snapshot = await here.start()
            async with trio.open_nursery() as nursery:
                for index, data in blocks.items():
                    who = here if index % 2 else there
                    nursery.start_soon(who.put, snapshot, index, data)
            async with trio.open_nursery() as nursery:
                for who in (here, there, here, there):
                    nursery.start_soon(patiently, partial(who.complete, snapshot, blocks))
        assert await here.blocks(snapshot) == blocks

    in_shop(story)


def test_who_waited_while_another_service_completed_a_snapshot_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(shop: Shop) -> None:
        here, attach = Direct(shop), WriterTurns._attach
        async with second_service(shop) as there:
            snapshot = await here.start()

            async def too_late(turns: WriterTurns, volume: Volume) -> None:
                monkeypatch.setattr(WriterTurns, "_attach", attach)
                await there.complete(snapshot, {})
                await attach(turns, volume)

            monkeypatch.setattr(WriterTurns, "_attach", too_late)
            await here.complete(snapshot, {})

    in_shop(story)


def test_what_a_killed_service_left_half_done_is_done_by_the_next_try(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(shop: Shop) -> None:
        direct, cluster = Direct(shop), shop.two.other
        blocks = {3: block(b"a")}

        async def fail(*_: object, **__: object) -> None:
            raise OutcomeUnknownError("etcd went away")

        for place, method in (
            (cluster, "resize"),
            (cluster, "snapshot"),
            (vdis, "delete_vdi"),
        ):
            snapshot = await direct.start()
            await direct.put(snapshot, 3, blocks[3])
            with monkeypatch.context() as broken:
                broken.setattr(place, method, fail)
                found = await direct.refused(
                    "CompleteSnapshot", SnapshotId=snapshot, ChangedBlocksCount=1
                )
                assert found[0] == "InternalServerException"
            if method != "snapshot":
                await direct.complete(snapshot, blocks)
            else:  # The client is gone, too.
                await trio.sleep(LOOK_S + 1)
            assert await direct.blocks(snapshot) == blocks
        assert [name for name, _, _ in await shop.catalog.vdis.all()] == ["v1.raw"]

    in_shop(story)

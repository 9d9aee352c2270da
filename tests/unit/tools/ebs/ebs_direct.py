"""Call the EBS direct API without HTTP."""

from __future__ import annotations

import hashlib
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

import trio

from fakes.aws_client import AwsClient
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK
from unit.tools.ebs.ebs_shop import Shop


def digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def block(byte: bytes) -> bytes:
    return byte * BLOCK


class Direct:
    """A client of the direct APIs."""

    def __init__(self, shop: Shop, client: AwsClient | None = None) -> None:
        self.shop = shop
        self._client = client or shop

    async def __call__(self, action: str, **parameters: Any) -> Any:
        return await self._client(action, "ebs", **parameters)

    async def refused(self, action: str, **parameters: Any) -> tuple[str, str]:
        """Do what must fail; gives code and message."""
        return await self._client.refused(action, service="ebs", **parameters)

    async def start(self, **parameters: Any) -> str:
        wanted = {"VolumeSize": 1, **parameters}
        return str((await self("StartSnapshot", **wanted))["SnapshotId"])

    @staticmethod
    def brings(snapshot: str, index: int, data: bytes) -> dict[str, Any]:
        return {
            "SnapshotId": snapshot, "BlockIndex": index, "BlockData": data,
            "DataLength": len(data), "Checksum": b64encode(digest(data)).decode(),
            "ChecksumAlgorithm": "SHA256",
        }  # fmt: skip

    async def put(self, snapshot: str, index: int, data: bytes) -> None:
        found = await self("PutSnapshotBlock", **self.brings(snapshot, index, data))
        assert found["Checksum"] == b64encode(digest(data)).decode()

    async def complete(self, snapshot: str, blocks: Mapping[int, bytes]) -> None:
        total = digest(b"".join(digest(blocks[index]) for index in sorted(blocks)))
        found = await self(
            "CompleteSnapshot", SnapshotId=snapshot, ChangedBlocksCount=len(blocks),
            Checksum=b64encode(total).decode(), ChecksumAggregationMethod="LINEAR",
        )  # fmt: skip
        assert found["Status"] == "completed"

    async def made(self, blocks: Mapping[int, bytes], **parameters: Any) -> str:
        """Make a snapshot of blocks."""
        snapshot = await self.start(**parameters)
        async with trio.open_nursery() as nursery:
            for index, data in blocks.items():
                nursery.start_soon(self.put, snapshot, index, data)
        await self.complete(snapshot, blocks)
        return snapshot

    async def blocks(self, snapshot: str) -> dict[int, bytes]:
        """Read all blocks of a snapshot."""
        found = {}
        for each in (await self("ListSnapshotBlocks", SnapshotId=snapshot))["Blocks"]:
            token, index = each["BlockToken"], each["BlockIndex"]
            answer = await self(
                "GetSnapshotBlock", SnapshotId=snapshot, BlockIndex=index, BlockToken=token
            )
            found[index] = answer["BlockData"].read()
            assert answer["DataLength"] == BLOCK
            assert answer["Checksum"] == b64encode(digest(found[index])).decode()
        return found

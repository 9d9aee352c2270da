"""Write the blocks of a snapshot through the EBS direct API."""

from __future__ import annotations

import hashlib
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

BLOCK = 512 << 10


def checksum(data: bytes) -> str:
    return b64encode(hashlib.sha256(data).digest()).decode()


def put(client: Any, snapshot: str, index: int, data: bytes, **changes: Any) -> None:
    client.put_snapshot_block(
        **{
            "SnapshotId": snapshot,
            "BlockIndex": index,
            "BlockData": data,
            "DataLength": len(data),
            "Checksum": checksum(data),
            "ChecksumAlgorithm": "SHA256",
            **changes,
        }
    )


def complete(client: Any, snapshot: str, blocks: Mapping[int, bytes]) -> None:
    digests = [hashlib.sha256(blocks[index]).digest() for index in sorted(blocks)]
    client.complete_snapshot(
        SnapshotId=snapshot, ChangedBlocksCount=len(blocks), Checksum=checksum(b"".join(digests)),
        ChecksumAlgorithm="SHA256", ChecksumAggregationMethod="LINEAR",
    )  # fmt: skip

"""The EBS direct APIs: snapshots are read, compared and written block by block."""

from __future__ import annotations

import hashlib
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import trio

from ebs.api_errors import ApiError, invalid, unsupported
from ebs.resources import GIB, Call, Service, gib, no_snapshot
from ebs.snapshot_actions import begin_once
from ebs.tags import check_tags, limited
from sheepfs.admin.platforms.ebs.changed_blocks import allocated_blocks, changed_blocks, read_block
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK
from sheepfs.admin.platforms.ebs.records import PendingFacts, SnapshotFacts, with_facts
from sheepfs.core.ebs_ids import SNAPSHOT
from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import MAX_VDI_SIZE

if TYPE_CHECKING:
    from sheepfs.volume.stored_image import Image

PAGE_S = 5.0
ANSWER_S = 30.0
"""Timeout for storage nodes; after it the client has to retry."""
TOKENS_S = 7 * 86400
"""The expiry reported to clients. In fact a token is valid as long as its snapshot exists."""
MOST_RESULTS = 10_000
MOST_GIB = MAX_VDI_SIZE // GIB - 64
"""The rest is for the table of blocks."""
MINUTE_S = 60
DEFAULT_TIMEOUT_MIN = 60


# -- tokens -----------------------------------------------------------------------------------


class Tokens:
    """Block or page tokens. They are deterministic, so every service issues the same ones."""

    def __init__(self, *of: str) -> None:
        self._key = hashlib.sha256("\0".join(of).encode()).digest()

    def make(self, index: int) -> str:
        """Return the token of a block, or of the page that begins there."""
        mark = hashlib.blake2b(b"%d" % index, key=self._key, digest_size=16).hexdigest()
        return f"{index:08x}{mark}"

    def index(self, token: str) -> int | None:
        """Return the index in a token; None if the token was not issued for this subject."""
        try:
            index = int(token[:8], 16)
        except ValueError:
            return None
        return index if index >= 0 and self.make(index) == token else None


# -- reading ----------------------------------------------------------------------------------


async def _image(service: Service, ident: str) -> Image:
    found = await service.images.get(service.ids.parse(ident, SNAPSHOT))
    if found is None:
        raise no_snapshot(ident)
    return found


@contextmanager
def _answered_soon() -> Iterator[None]:
    """Time out if storage nodes do not answer, so the client retries. Raises RetryableError."""
    try:
        with trio.fail_after(ANSWER_S):
            yield
    except trio.TooSlowError as error:
        raise RetryableError("Storage nodes that have the data do not answer") from error


def _start(call: Call, pages: Tokens) -> int:
    """Return the first block of the page that is asked for. Raises ApiError."""
    token = call.get("NextToken")
    start = call.get("StartingBlockIndex", 0) if token is None else pages.index(token)
    if start is None:
        raise ApiError("InvalidPaginationToken", "NextToken was not given out for this list")
    return int(start)


def _listed(image: Image, pages: Tokens, following: int | None) -> dict[str, Any]:
    return {
        "ExpiryTime": time.time() + TOKENS_S,
        "VolumeSize": gib(image.size),
        "BlockSize": BLOCK,
        "NextToken": None if following is None else pages.make(following),
    }


async def list_snapshot_blocks(service: Service, call: Call) -> dict[str, Any]:
    """List the blocks of a snapshot that may hold data."""
    ident = call.get("SnapshotId")
    image, tokens, pages = await _image(service, ident), Tokens(ident), Tokens("pages", ident)
    start, most = _start(call, pages), call.get("MaxResults", MOST_RESULTS)
    with _answered_soon():
        page = await allocated_blocks(image, start, most, PAGE_S)

    def shown() -> list[dict[str, Any]]:
        return [{"BlockIndex": b.number, "BlockToken": tokens.make(b.number)} for b in page.blocks]

    blocks = await trio.to_thread.run_sync(shown)
    return {"Blocks": blocks, **_listed(image, pages, page.next_start)}


async def list_changed_blocks(service: Service, call: Call) -> dict[str, Any]:
    """List the blocks that differ between any two snapshots, or between one and nothing."""
    first, second = call.get("FirstSnapshotId", ""), call.get("SecondSnapshotId")
    older = await _image(service, first) if first else service.images.nothing()
    newer, pages = await _image(service, second), Tokens("pages", first, second)
    start, most = _start(call, pages), call.get("MaxResults", MOST_RESULTS)
    with _answered_soon():
        page = await changed_blocks(older, newer, start, most, PAGE_S)
    of_first, of_second = Tokens(first), Tokens(second)

    def shown() -> Iterator[dict[str, Any]]:
        for block in page.blocks:
            # A block without a token in a snapshot is zeros there.
            tokens = {
                "FirstBlockToken": of_first.make(block.number) if block.is_in_older else None,
                "SecondBlockToken": of_second.make(block.number) if block.is_in_newer else None,
            }
            yield {
                "BlockIndex": block.number,
                **{name: token for name, token in tokens.items() if token is not None},
            }

    blocks = await trio.to_thread.run_sync(lambda: list(shown()))
    return {"ChangedBlocks": blocks, **_listed(newer, pages, page.next_start)}


async def get_snapshot_block(service: Service, call: Call) -> dict[str, Any]:
    """Read a block, padded with zeros past the end of the disk."""
    ident, index = call.get("SnapshotId"), call.get("BlockIndex")
    image = await _image(service, ident)
    if Tokens(ident).index(call.get("BlockToken")) != index:
        raise ApiError("InvalidBlockToken", f"This is not the token of block {index} of {ident}")
    with _answered_soon():
        data = await read_block(image, index)
    digest = await trio.to_thread.run_sync(_sha256, data)
    return {"BlockData": data, "DataLength": len(data), **_checksum(digest)}


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _checksum(digest: bytes) -> dict[str, str]:
    return {"Checksum": b64encode(digest).decode(), "ChecksumAlgorithm": "SHA256"}


# -- writing ----------------------------------------------------------------------------------


async def start_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Start a snapshot that is uploaded block by block."""
    size, parent = call.get("VolumeSize"), call.get("ParentSnapshotId", "")
    if call.get("KmsKeyArn"):
        raise unsupported("A key for each snapshot (KmsKeyArn)")
    if call.get("Encrypted") and (parent or not service.settings.encrypted_disks):
        raise invalid("Encrypted cannot be chosen with a parent, or without --encrypted-disks")
    if size > MOST_GIB:
        raise ApiError("InvalidVolumeSize", f"VolumeSize is {size} GiB: use 1 to {MOST_GIB}")
    source = (await service.snapshot(parent)).record if parent else None
    if source is not None and size < gib(source.size):
        raise ApiError("InvalidVolumeSize", f"VolumeSize is {size} GiB: {parent} is larger")
    tags = limited(check_tags(call.get("Tags", ())))
    attributes = with_facts(tags, SnapshotFacts(call.get("Description", "")))
    timeout_s = MINUTE_S * call.get("Timeout", DEFAULT_TIMEOUT_MIN)

    async def make(item: int) -> None:
        facts = PendingFacts(item, size * GIB, timeout_s, parent)
        await service.pending.start(facts, attributes, source)

    shown = await begin_once(service, call, make)
    names = ("Description", "SnapshotId", "OwnerId", "StartTime", "VolumeSize", "Tags")
    return {
        **{name: shown[name] for name in names},
        "Status": shown["State"],
        "BlockSize": BLOCK,
        "ParentSnapshotId": parent or None,
    }


async def put_snapshot_block(service: Service, call: Call) -> dict[str, Any]:
    """Write a block of a pending snapshot; it is durable before the response is sent."""
    ident, index, data = call.get("SnapshotId"), call.get("BlockIndex"), call.get("BlockData")
    if not len(data) == call.get("DataLength") == BLOCK:
        raise ApiError("InvalidBlock", f"A block has {BLOCK} bytes, and x-amz-Data-Length says so")
    digest = await trio.to_thread.run_sync(_sha256, data)
    checksum = _checksum(digest)
    if checksum["Checksum"] != call.get("Checksum"):
        raise ApiError("InvalidBlock", "x-amz-Checksum is not the SHA-256 of the block")
    async with service.turns.take(service.ids.parse(ident, SNAPSHOT)) as turn:
        if index >= turn.pending.facts.size // BLOCK:
            raise ApiError("InvalidBlock", f"Block {index} is beyond the end of {ident}")
        await turn.put(index, data, digest)
    return checksum


async def complete_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Make a snapshot of a pending one, if all its blocks are there."""
    ident, wanted = call.get("SnapshotId"), call.get("ChangedBlocksCount")

    def verify(count: int, digest: bytes) -> None:
        if count != wanted:
            raise invalid(f"{count} blocks were written, and ChangedBlocksCount is {wanted}")
        if call.get("Checksum") not in (None, _checksum(digest)["Checksum"]):
            raise invalid("x-amz-Checksum is not that of the blocks' checksums in their order")

    await service.turns.complete(service.ids.parse(ident, SNAPSHOT), verify)
    # If nothing was pending, this may be a retry after a lost response.
    await service.changed((await service.snapshot(ident)).file)
    return {"Status": "completed"}

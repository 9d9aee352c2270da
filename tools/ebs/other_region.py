"""A client for another region: another cluster's `sheepfs-ebs`, or Amazon.

Always holds:
- A block is accepted only if it matches the checksum sent with it.
- Transient failures raise RetryableError, permanent ones ApiError.
"""

from __future__ import annotations

import hashlib
import tempfile
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import trio

from ebs.api_errors import ApiError
from sheepfs.admin.platforms.ebs.records import RegionRecord
from sheepfs.admin.platforms.ebs.snapshot_pull import Source, SourceBlock
from sheepfs.core.errors import RetryableError
from sheepfs.core.quoting import quoted

Ask: TypeAlias = Callable[[str, str, dict[str, Any]], Awaitable[Mapping[str, Any]]]
"""Does an action of a service, `ec2` or `ebs`, with parameters. Raises RegionRefusedError, or
RetryableError: there was no answer."""

PAGE_BLOCKS = 100
"""Blocks per page; this is Amazon's minimum."""
COPIED = "vol-ffffffff"
"""What Amazon shows as the volume of each snapshot that is a copy."""
_MISSING = ("InvalidSnapshot.NotFound", "InvalidSnapshotID.Malformed", "ResourceNotFoundException")
_NOT_LET_IN = (
    *("AccessDeniedException", "AuthFailure", "InvalidClientTokenId", "InvalidSignatureException"),
    *("UnauthorizedOperation", "UnrecognizedClientException"),
)
_BUSY = ("RequestLimitExceeded", "RequestThrottledException", "ThrottlingException")


class RegionRefusedError(Exception):
    """The other side answered with an error."""

    def __init__(self, code: str, message: str, status: int) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.status = code, status


class OtherRegion:
    """Reads snapshots there. All methods raise RetryableError and ApiError."""

    def __init__(self, name: str, key: str, ask: Ask) -> None:
        self._name = name
        self._key = key
        self._ask = ask

    async def _do(self, service: str, action: str, **parameters: Any) -> Mapping[str, Any]:
        try:
            return await self._ask(service, action, parameters)
        except RegionRefusedError as error:
            if error.code in _MISSING:
                text = f"{self._name} no longer has the snapshot, or the one it is compared"
                raise ApiError("InvalidSnapshot.NotFound", f"{text} with ({error})") from error
            if error.code in _NOT_LET_IN:
                raise RetryableError(
                    f"{self._name} does not let the key {self._key} in ({error}). Give another one:"
                    f" sheepctl ebs region add {quoted(self._name)} … --key ID"
                ) from error
            if error.status >= 500 or error.code in _BUSY:
                raise RetryableError(f"{self._name} cannot answer now ({error})") from error
            raise ApiError("InvalidParameterValue", f"{self._name} refuses ({error})") from error

    async def find(self, snapshot: str) -> Source:
        """Return what is known of a complete snapshot."""
        answer = await self._do("ec2", "DescribeSnapshots", SnapshotIds=[snapshot])
        (found,) = answer["Snapshots"]
        if found["State"] != "completed":
            text = f"{snapshot} is {found['State']} in {self._name}: copy it when it is completed"
            raise ApiError("IncorrectState", text)
        volume, siblings = found.get("VolumeId", ""), frozenset[str]()
        if volume and volume != COPIED:
            wanted = [{"Name": "volume-id", "Values": [volume]}]
            answer = await self._do("ec2", "DescribeSnapshots", Filters=wanted)
            siblings = frozenset(each["SnapshotId"] for each in answer["Snapshots"])
        return Source(volume, found["VolumeSize"], found.get("Description", ""), siblings)

    async def blocks(
        self, snapshot: str, base: str, start: int, token: str | None
    ) -> tuple[Sequence[SourceBlock], str | None]:
        """Return a page of the blocks of a snapshot, and the token of the next; None: no more.

        Args:
            base: only those that differ from this one's; empty: all that have data.
            start: from this block on, if there is no token.
        """
        place: dict[str, Any] = {"NextToken": token} if token else {"StartingBlockIndex": start}
        place["MaxResults"] = PAGE_BLOCKS
        if base:
            compared = {"FirstSnapshotId": base, "SecondSnapshotId": snapshot}
            answer = await self._do("ebs", "ListChangedBlocks", **compared, **place)
            listed, name = answer.get("ChangedBlocks", ()), "SecondBlockToken"
        else:
            answer = await self._do("ebs", "ListSnapshotBlocks", SnapshotId=snapshot, **place)
            listed, name = answer.get("Blocks", ()), "BlockToken"
        found = [SourceBlock(each["BlockIndex"], each.get(name)) for each in listed]
        return found, answer.get("NextToken")

    async def read(self, snapshot: str, block: SourceBlock) -> bytes:
        """Return the data of a block."""
        answer = await self._do(
            "ebs", "GetSnapshotBlock",
            SnapshotId=snapshot, BlockIndex=block.number, BlockToken=block.token,
        )  # fmt: skip
        data: bytes = answer["BlockData"]
        digest = await trio.to_thread.run_sync(lambda: hashlib.sha256(data).digest())
        if answer["Checksum"] != b64encode(digest).decode():
            raise RetryableError(f"Block {block.number} of {snapshot} arrived damaged")
        return data


def reach(name: str, region: RegionRecord) -> OtherRegion:
    """Return a botocore-backed client for a region."""
    clients = _Clients(name, region)

    async def ask(service: str, action: str, parameters: dict[str, Any]) -> Mapping[str, Any]:
        work = partial(clients.ask, service, action, parameters)
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)

    return OtherRegion(name, region.key, ask)


class _Clients:
    """botocore's clients of a region, made when they are needed: that takes half a second."""

    def __init__(self, name: str, region: RegionRecord) -> None:
        self._name = name
        self._region = region
        self._known: dict[str, Any] = {}
        self._directory: tempfile.TemporaryDirectory[str] | None = None

    def ask(self, service: str, action: str, parameters: dict[str, Any]) -> Mapping[str, Any]:
        from botocore import xform_name
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            if service not in self._known:
                self._known[service] = self._client(service)
            answer: dict[str, Any] = getattr(self._known[service], xform_name(action))(**parameters)
            if "BlockData" in answer:
                answer["BlockData"] = answer["BlockData"].read()
            return answer
        except ClientError as error:
            told, status = error.response["Error"], error.response["ResponseMetadata"]
            raise RegionRefusedError(
                told["Code"], told["Message"], status["HTTPStatusCode"]
            ) from error
        except BotoCoreError as error:
            raise RetryableError(f"{self._name} does not answer: {error}") from error

    def _client(self, service: str) -> Any:
        from botocore.config import Config
        from botocore.session import Session

        verify = None
        if self._region.ca:
            # botocore needs the certificates in a file that lives as long as the client.
            self._directory = self._directory or tempfile.TemporaryDirectory(prefix="sheepfs-ebs-")
            verify = str(Path(self._directory.name, "ca.pem"))
            Path(verify).write_text(self._region.ca)
        return Session().create_client(
            service,
            region_name=self._name,
            endpoint_url=self._region.url or None,
            verify=verify,
            aws_access_key_id=self._region.key,
            aws_secret_access_key=self._region.secret,
            config=Config(
                connect_timeout=3,
                read_timeout=30,
                retries={"mode": "standard", "total_max_attempts": 2},
                ignore_configured_endpoint_urls=True,
            ),
        )

"""Snapshots that are copied from other regions, on simulated clusters."""

from __future__ import annotations

import io
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
from botocore.exceptions import ClientError

from e2e.soak import slow
from ebs.other_region import OtherRegion, RegionRefusedError
from fakes.aws_client import KEY, SECRET
from fakes.sheepctl_bench import Bench
from sheepfs.admin.platforms.ebs import snapshot_pull
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK, LOOK_S
from sheepfs.admin.platforms.ebs.records import RegionRecord
from sheepfs.admin.platforms.ebs.regions import add_region
from sheepfs.core.errors import RetryableError
from unit.tools.ebs.ebs_direct import Direct, block
from unit.tools.ebs.ebs_shop import Shop, in_shop

pytestmark = slow


class Office:
    """Another region: the same cluster under another name, with what may go wrong on the way.

    Attributes:
        read: the blocks that were asked for, in their order.
        trouble: is called before each request; what it raises is what the region answers.
        damaged: so many blocks come damaged.
    """

    def __init__(self, shop: Shop) -> None:
        self._shop = shop
        self.read: list[int] = []
        self.trouble: Callable[[str], None] = lambda action: None
        self.damaged = 0

    def reach(self, name: str, region: RegionRecord) -> OtherRegion:
        return OtherRegion(name, region.key, self._ask)

    async def _ask(
        self, service: str, action: str, parameters: dict[str, Any]
    ) -> Mapping[str, Any]:
        self.trouble(action)
        try:
            answer: dict[str, Any] = await self._shop(action, service, **parameters)
        except ClientError as error:
            told, status = error.response["Error"], 400
            raise RegionRefusedError(told["Code"], told["Message"], status) from error
        if "BlockData" in answer:
            self.read.append(parameters["BlockIndex"])
            answer["BlockData"] = answer["BlockData"].read()
            if self.damaged:
                self.damaged -= 1
                answer["BlockData"] = answer["BlockData"][::-1]
        return answer


def with_office(
    story: Callable[[Shop, Direct, Office], Awaitable[None]],
) -> None:
    """Run a story of a cluster that can copy from another region."""

    async def told(shop: Shop) -> None:
        office = Office(shop)
        shop.service.pulls.reach = office.reach
        await add_region(shop.catalog, "office", RegionRecord(KEY, SECRET, "http://office"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop.service.pulls.run)
            await story(shop, Direct(shop), office)
            nursery.cancel_scope.cancel()

    in_shop(told)


async def copy(shop: Shop, snapshot: str, **parameters: Any) -> str:
    wanted = {"SourceRegion": "office", "SourceSnapshotId": snapshot, **parameters}
    return str((await shop("CopySnapshot", **wanted))["SnapshotId"])


async def until(shop: Shop, snapshot: str, state: str) -> dict[str, Any]:
    """Wait until a snapshot is in a state, and return it."""
    with trio.fail_after(2 * LOOK_S):
        while True:
            (shown,) = (await shop("DescribeSnapshots", SnapshotIds=[snapshot]))["Snapshots"]
            if shown["State"] == state:
                return dict(shown)
            await trio.sleep(1)


async def changed(shop: Shop, numbers: Sequence[int], data: bytes) -> str:
    """Write to blocks of a disk in use, and take a snapshot of it."""
    for number in numbers:
        await shop.two.write(data, number * BLOCK)
    return str((await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"])


def test_the_first_copy_gets_all_and_the_next_what_changed() -> None:
    async def story(shop: Shop, direct: Direct, office: Office) -> None:
        first = await changed(shop, [0, 9, 30], b"a")
        tags = [{"Key": "Name", "Value": "here"}]
        one = await copy(
            shop, first, TagSpecifications=[{"ResourceType": "snapshot", "Tags": tags}]
        )
        shown = await until(shop, one, "completed")
        assert (shown["Description"], shown["Tags"]) == ("", tags)
        assert sorted(office.read) == [0, 9, 30]
        assert await direct.blocks(one) == await direct.blocks(first)
        office.read.clear()
        await shop.two.volume.punch(30 * BLOCK, BLOCK)
        second = await changed(shop, [9, 11], b"b")
        two = await copy(shop, second, Description="tuesday")
        assert (await until(shop, two, "completed"))["Description"] == "tuesday"
        assert sorted(office.read) == [9, 11]
        assert await direct.blocks(two) == await direct.blocks(second)
        # What the last copy can be compared with is gone there, so all comes again.
        await shop("DeleteSnapshot", SnapshotId=first)
        await shop("DeleteSnapshot", SnapshotId=second)
        office.read.clear()
        third = await changed(shop, [12], b"c")
        await until(shop, await copy(shop, third), "completed")
        assert sorted(office.read) == [0, 9, 11, 12]

    with_office(story)


def test_a_copy_goes_on_where_it_was_when_the_region_is_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(shop: Shop, direct: Direct, office: Office) -> None:
        numbers = [0, 900, 1000, 2000]
        # One object a page.
        monkeypatch.setattr("ebs.direct.PAGE_S", -1.0)
        source = await changed(shop, numbers, b"a")

        def leave(action: str) -> None:
            if len(office.read) >= 2 and action == "GetSnapshotBlock":
                raise RetryableError("office does not answer")

        office.trouble = leave
        made = await copy(shop, source)
        with trio.fail_after(60):
            while "StateMessage" not in (shown := await until(shop, made, "pending")):
                await trio.sleep(1)
        assert shown["StateMessage"] == "office does not answer"
        assert 0 < int(shown["Progress"].removesuffix("%")) < 100
        for action in ("PutSnapshotBlock", "CompleteSnapshot"):
            asked = direct.brings(made, 0, block(b"x"))
            if action == "CompleteSnapshot":
                asked = {"SnapshotId": made, "ChangedBlocksCount": 0}
            await direct.refused(action, **asked)
        office.trouble = lambda action: None
        assert "StateMessage" not in await until(shop, made, "completed")
        assert sorted(office.read) == numbers, "none is read twice"
        assert await direct.blocks(made) == await direct.blocks(source)

    with_office(story)


def test_what_no_other_try_mends_fails_and_says_what_to_do() -> None:
    async def story(shop: Shop, direct: Direct, office: Office) -> None:
        source = await changed(shop, [0], b"a")
        assert await shop.refused("CopySnapshot", SourceRegion="moon", SourceSnapshotId=source) == (
            "InvalidParameterValue",
            "There is no region moon: sheepctl ebs region add",
        )
        code = await shop.code(
            "CopySnapshot", SourceRegion="office", SourceSnapshotId="snap-0123456789abcdef0"
        )
        assert code == "InvalidSnapshot.NotFound"

        def gone(action: str) -> None:
            if action == "ListSnapshotBlocks":
                raise RegionRefusedError("ResourceNotFoundException", "no such snapshot", 404)

        office.trouble = gone
        made = await copy(shop, source)
        shown = await until(shop, made, "error")
        assert "no longer has the snapshot" in shown["StateMessage"]
        assert "copy again" in shown["StateMessage"]
        await shop("DeleteSnapshot", SnapshotId=made)
        assert await shop.code("DescribeSnapshots", SnapshotIds=[made]) == (
            "InvalidSnapshot.NotFound"
        )

    with_office(story)


def test_a_key_that_is_refused_is_waited_for_and_then_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_pull, "PATIENCE_S", 3 * LOOK_S)

    async def story(shop: Shop, direct: Direct, office: Office) -> None:
        source = await changed(shop, [0], b"a")

        def revoked(action: str) -> None:
            if action == "ListSnapshotBlocks":
                raise RegionRefusedError("UnrecognizedClientException", "no such key", 403)

        office.trouble = revoked
        made = await copy(shop, source)
        with trio.fail_after(60):
            while "StateMessage" not in (shown := await until(shop, made, "pending")):
                await trio.sleep(1)
        assert "sheepctl ebs region add office" in shown["StateMessage"]
        await trio.sleep(3 * LOOK_S)
        assert "copy again" in (await until(shop, made, "error"))["StateMessage"]

    with_office(story)


def test_a_damaged_block_is_read_again() -> None:
    async def story(shop: Shop, direct: Direct, office: Office) -> None:
        source = await changed(shop, [0], b"a")
        office.damaged = 1
        made = await copy(shop, source)
        await until(shop, made, "completed")
        assert office.read == [0, 0]
        assert await direct.blocks(made) == await direct.blocks(source)

    with_office(story)


def test_regions_are_added_listed_and_removed(
    sheepctl: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def add(code: int, line: str, secret: str = "s" * 20) -> str:
        monkeypatch.setattr(sys, "stdin", io.StringIO(f"{secret}\n"))
        line = f"ebs region add {line}"
        return sheepctl.bad(code, line) if code else sheepctl.good(line).out

    assert "No other regions" in sheepctl.good("ebs region list").out
    add(0, f"office https://10.1.0.1:8773 --key {KEY}")
    add(0, f"eu-central-1 --key {KEY}")
    assert "own region" in add(2, f"us-east-1 --key {KEY}")
    assert "not an address" in add(2, f"x ftp://host --key {KEY}")
    assert "secret" in add(2, f"x --key {KEY}", secret="")
    (tmp_path / "ca").write_text("nothing")
    assert "no certificate" in add(2, f"x https://h --key {KEY} --ca {tmp_path / 'ca'}")
    (tmp_path / "ca").write_bytes(b"\xff" * (2 << 20))
    assert "no certificate" in add(2, f"x https://h --key {KEY} --ca {tmp_path / 'ca'}")
    (tmp_path / "ca").write_text("-----BEGIN CERTIFICATE-----\n", "utf-8-sig")
    add(0, f"office https://10.1.0.1:8773 --key {KEY} --ca {tmp_path / 'ca'}")
    listed = sheepctl.good("ebs region list --json")
    assert [each["name"] for each in listed.json] == ["eu-central-1", "office"]
    assert "s" * 20 not in listed.out
    sheepctl.good("ebs region remove office")
    assert "no region" in sheepctl.bad(1, "ebs region remove office")
    assert sheepctl.good("ebs region list --names").out == "eu-central-1\n"

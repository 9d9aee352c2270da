"""Snapshots block by block, by boto3, as backup programs do it."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import textwrap
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from e2e.ebs.conftest import Ebs
from e2e.ebs.direct_blocks import BLOCK, checksum, complete, put
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

ZONE = "us-east-1a"


def content(path: Path, blocks: Mapping[int, bytes]) -> dict[int, bytes]:
    """Read the places of blocks in a file."""
    with path.open("rb") as file:
        found = {}
        for index in blocks:
            file.seek(index * BLOCK)
            found[index] = file.read(BLOCK)
        return found


def test_an_image_is_uploaded_while_the_service_is_killed_three_times(ebs: Ebs) -> None:
    client, ec2, cluster = ebs.client("ebs"), ebs.client(), ebs.mounted.cluster
    rng = random.Random(1)
    blocks = {index: rng.randbytes(BLOCK) for index in rng.sample(range(2048), 48)}
    snapshot = client.start_snapshot(VolumeSize=1, Description="image")["SnapshotId"]
    done: list[int] = []
    impatient = ebs.client("ebs", attempts=1)

    def is_put(index: int) -> bool:
        """Return whether a block is there now. boto3's own pauses are long."""
        try:
            put(impatient, snapshot, index, blocks[index])
        except BotoCoreError:  # Nobody serves, or who did is dead.
            return False
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
                raise
            return False
        return True

    def upload(index: int) -> None:
        wait_for(lambda: is_put(index), 60, f"block {index}")
        done.append(index)

    with ThreadPoolExecutor(4) as pool:
        uploads = [pool.submit(upload, index) for index in blocks]
        for count in (8, 18, 28):
            wait_for(lambda count=count: len(done) >= count, 60, f"{count} blocks")  # type: ignore[misc]
            cluster.ebs.kill()
            ebs.start()
        for each in uploads:
            each.result(120)
    complete(client, snapshot, blocks)
    (shown,) = ec2.describe_snapshots(SnapshotIds=[snapshot])["Snapshots"]
    assert (shown["State"], shown["Description"]) == ("completed", "image")
    volume = ec2.create_volume(AvailabilityZone=ZONE, SnapshotId=snapshot)["VolumeId"]
    path = ebs.mounted.path / f"{volume}.raw"
    assert content(path, blocks) == blocks
    assert path.stat().st_size == 1 << 30
    assert path.stat().st_blocks * 512 == len(blocks) * BLOCK
    cluster.sheepctl("cluster", "check", timeout_s=120)


def test_what_changed_between_two_snapshots_is_listed_page_by_page(ebs: Ebs) -> None:
    client, ec2 = ebs.client("ebs"), ebs.client()
    volume = ec2.create_volume(AvailabilityZone=ZONE, Size=1)["VolumeId"]
    path = ebs.mounted.path / f"{volume}.raw"
    first = ec2.create_snapshot(VolumeId=volume)["SnapshotId"]
    changed = {index: b"%04d" % index for index in range(0, 480, 4)}
    with path.open("r+b") as file:
        for index, data in changed.items():
            file.seek(index * BLOCK)
            file.write(data)
        file.flush()
        os.fsync(file.fileno())
        second = ec2.create_snapshot(VolumeId=volume)["SnapshotId"]
    asked = {"FirstSnapshotId": first, "SecondSnapshotId": second, "MaxResults": 100}
    page = client.list_changed_blocks(**asked)
    assert (len(page["ChangedBlocks"]), page["BlockSize"], page["VolumeSize"]) == (100, BLOCK, 1)
    rest = client.list_changed_blocks(**asked, NextToken=page["NextToken"])
    assert "NextToken" not in rest
    listed = {
        each["BlockIndex"]: each["SecondBlockToken"]
        for each in page["ChangedBlocks"] + rest["ChangedBlocks"]
    }
    assert list(listed) == list(changed)
    read = client.get_snapshot_block(SnapshotId=second, BlockIndex=4, BlockToken=listed[4])
    assert read["BlockData"].read() == changed[4].ljust(BLOCK, b"\0")
    with pytest.raises(ClientError, match="ValidationException") as caught:
        client.get_snapshot_block(SnapshotId=second, BlockIndex=4, BlockToken=listed[8])
    assert caught.value.response["Reason"] == "INVALID_BLOCK_TOKEN"
    by_cli = ebs.aws(f"ebs list-snapshot-blocks --snapshot-id {second} --starting-block-index 470")
    assert [each["BlockIndex"] for each in by_cli["Blocks"]] == [472, 476]


def test_a_copy_from_another_region_is_completed_by_the_next_service(ebs: Ebs) -> None:
    client, ec2, cluster = ebs.client("ebs"), ebs.client(), ebs.mounted.cluster
    line = ["ebs", "region", "add", "office", ebs.env["AWS_ENDPOINT_URL"], *cluster.options]
    subprocess.run(
        [sys.executable, "-m", "sheepctl", *line, "--key", ebs.env["AWS_ACCESS_KEY_ID"]],
        input=ebs.env["AWS_SECRET_ACCESS_KEY"], text=True, timeout=60, check=True,
    )  # fmt: skip
    volume = ec2.create_volume(AvailabilityZone=ZONE, Size=1)["VolumeId"]
    blocks = {index: bytes([index]) * BLOCK for index in range(1, 20, 2)}
    with (ebs.mounted.path / f"{volume}.raw").open("r+b") as file:
        for index, data in blocks.items():
            file.seek(index * BLOCK)
            file.write(data)
    snapshot = ec2.create_snapshot(VolumeId=volume, Description="there")["SnapshotId"]
    asked = {"SourceRegion": "office", "SourceSnapshotId": snapshot}
    copy = ec2.copy_snapshot(**asked)["SnapshotId"]
    cluster.ebs.kill()
    ebs.start()

    def shown() -> dict[str, Any]:
        found: dict[str, Any] = ec2.describe_snapshots(SnapshotIds=[copy])["Snapshots"][0]
        return found

    wait_for(lambda: shown()["State"] == "completed", 60, "the copy")
    assert (shown()["Description"], shown()["VolumeSize"]) == ("there", 1)
    listed = client.list_snapshot_blocks(SnapshotId=copy)["Blocks"]
    assert [each["BlockIndex"] for each in listed] == list(blocks)
    path = ebs.mounted.path / f"{copy}@{copy}.raw"
    wait_for(path.exists, DEADLINE_S, "its file")
    assert content(path, blocks) == blocks


def copy_of_the_guide() -> Any:
    """Return the function `copy` as docs/reference/ebs.md has it."""
    text = (Path(__file__).parents[3] / "docs/reference/ebs.md").read_text()
    start, end = text.index("    def copy("), text.index("    here = boto3")
    known: dict[str, Any] = {"ThreadPoolExecutor": ThreadPoolExecutor}
    exec(textwrap.dedent(text[start:end]), known)
    return known["copy"]


def test_a_snapshot_is_copied_as_the_guide_says(ebs: Ebs) -> None:
    client, ec2 = ebs.client("ebs"), ebs.client()
    volume = ec2.create_volume(AvailabilityZone=ZONE, Size=1)["VolumeId"]
    blocks = {index: bytes([index]) * BLOCK for index in range(1, 14)}
    with (ebs.mounted.path / f"{volume}.raw").open("r+b") as file:
        for index, data in blocks.items():
            file.seek(index * BLOCK)
            file.write(data)
    snapshot = ec2.create_snapshot(VolumeId=volume)["SnapshotId"]
    made = copy_of_the_guide()(snapshot, client, client)
    (found,) = ec2.describe_snapshots(SnapshotIds=[made])["Snapshots"]
    assert found["Description"] == snapshot
    (path,) = ebs.mounted.path.glob(f"*@{made}.raw")
    assert content(path, blocks) == blocks


def test_a_block_that_is_not_as_it_says_is_refused(ebs: Ebs) -> None:
    client = ebs.client("ebs")
    snapshot = client.start_snapshot(VolumeSize=1)["SnapshotId"]
    good = b"x" * BLOCK
    for data, changes, code in (
        (good, {"Checksum": checksum(b"y")}, "InvalidSignatureException"),
        (good[1:], {}, "ValidationException"),
        (good + b"x", {}, "ValidationException"),
        (good, {"DataLength": 1}, "ValidationException"),
        (good, {"BlockIndex": 2048}, "ValidationException"),
    ):
        with pytest.raises(ClientError, match=code):
            put(client, snapshot, 0, data, **changes)
    with pytest.raises(ClientError, match="ChangedBlocksCount"):
        client.complete_snapshot(SnapshotId=snapshot, ChangedBlocksCount=1)
    ebs.client().delete_snapshot(SnapshotId=snapshot)
    with pytest.raises(ClientError, match="ValidationException"):
        put(client, snapshot, 0, good)

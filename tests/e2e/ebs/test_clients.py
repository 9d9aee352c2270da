"""What people do with volumes: by the AWS CLI, and by boto3."""

from __future__ import annotations

import json
import os

import pytest

from e2e.ebs.conftest import Ebs
from e2e.mounted_cluster import run
from e2e.soak import slow

pytestmark = slow

NEW = (
    "ec2 create-volume --availability-zone us-east-1a --size 1 --volume-type gp3 --client-token t1"
    " --tag-specifications ResourceType=volume,Tags=[{Key=Name,Value=db}]"
)


def test_the_aws_cli_makes_snapshots_of_volumes_and_volumes_of_snapshots(ebs: Ebs) -> None:
    mount = ebs.mounted.path
    volume = ebs.aws(NEW)["VolumeId"]
    ebs.aws(f"ec2 wait volume-available --volume-ids {volume}")
    disk = mount / f"{volume}.raw"
    assert disk.stat().st_size == 1 << 30
    assert ebs.aws(NEW)["VolumeId"] == volume
    with pytest.raises(AssertionError, match="IdempotentParameterMismatch"):
        ebs.aws(NEW.replace("--size 1", "--size 2"))
    with disk.open("r+b") as file:
        file.write(b"hello")
        file.flush()
        os.fsync(file.fileno())
        # It is held by the mount, which takes the snapshot.
        snapshot = ebs.aws(f"ec2 create-snapshot --volume-id {volume}")["SnapshotId"]
    ebs.aws(f"ec2 wait snapshot-completed --snapshot-ids {snapshot}")
    made = ebs.aws(f"ec2 create-volume --availability-zone us-east-1a --snapshot-id {snapshot}")
    clone = mount / f"{made['VolumeId']}.raw"
    assert clone.stat().st_size == 1 << 30
    run("qemu-img", "compare", "-f", "raw", "-F", "raw", disk, clone)
    with (mount / f"{volume}@{snapshot}.raw").open("rb") as file:
        assert file.read(6) == b"hello\0"
    found = ebs.aws("ec2 describe-volumes --filters Name=tag:Name,Values=d*")["Volumes"]
    assert [each["VolumeId"] for each in found] == [volume]
    ebs.aws(f"ec2 delete-volume --volume-id {made['VolumeId']}")
    ebs.aws(f"ec2 wait volume-deleted --volume-ids {made['VolumeId']}")
    assert not clone.exists()
    ebs.aws(f"ec2 restore-volume-from-recycle-bin --volume-id {made['VolumeId']}")
    assert clone.stat().st_size == 1 << 30


def test_a_wrong_secret_is_refused(ebs: Ebs) -> None:
    with pytest.raises(AssertionError, match="AuthFailure"):
        ebs.aws("ec2 describe-volumes", AWS_SECRET_ACCESS_KEY="x")


def test_boto3_pages_through_all_vdis_whoever_made_them(ebs: Ebs) -> None:
    for number in range(6):
        ebs.mounted.create(f"plain{number}", "1M", copies=1)
    pages = (
        ebs.client().get_paginator("describe_volumes").paginate(PaginationConfig={"PageSize": 5})
    )
    found = [volume for page in pages for volume in page["Volumes"]]
    listed = json.loads(ebs.mounted.cluster.sheepctl("vdi", "list", "--json").stdout)
    assert len(found) == len(listed) > 6
    names = [tag["Value"] for volume in found for tag in volume.get("Tags", ())]
    assert {f"plain{number}" for number in range(6)} <= set(names)

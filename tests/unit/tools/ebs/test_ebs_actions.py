"""The actions of the API, on simulated clusters, by what botocore writes and reads."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
import trio

from e2e.soak import slow
from ebs.actions import EC2, Action
from ebs.resources import GIB
from fakes.aws_client import KEY, AwsClient
from fakes.memory_host import VM1
from sheepfs.admin.platforms.ebs.access_keys import delete_key
from sheepfs.core.errors import OutcomeUnknownError, RetryableError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import LockRecord, Purpose
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.volume.volume import Volume
from unit.tools.ebs.ebs_shop import READER, ZONE, Shop, in_shop

pytestmark = slow


def test_a_volume_is_made_listed_grown_and_deleted() -> None:
    async def story(shop: Shop) -> None:
        tags = [{"Key": "Name", "Value": "db"}, {"Key": "empty", "Value": ""}]
        made = await shop(
            "CreateVolume", AvailabilityZone=ZONE, Size=8, VolumeType="gp3",
            TagSpecifications=[{"ResourceType": "volume", "Tags": tags}],
        )  # fmt: skip
        ident = made["VolumeId"]
        assert (made["State"], made["Size"], made["Iops"], made["Tags"]) == (
            "available", 8, 3000, tags,
        )  # fmt: skip
        assert (await shop.catalog.vdis.get(f"{ident}.raw"))[0].size == 8 * GIB
        assert (await shop("DescribeVolumes", VolumeIds=[ident]))["Volumes"] == [made]
        assert await shop.ids() == [shop.v1, ident]
        assert await shop.ids(Filters=[{"Name": "tag:Name", "Values": ["v?"]}]) == [shop.v1]
        changed = await shop("ModifyVolume", VolumeId=ident, Size=16, Iops=500)
        assert changed["VolumeModification"]["OriginalSize"] == 8
        (listed,) = (await shop("DescribeVolumesModifications"))["VolumesModifications"]
        assert listed == changed["VolumeModification"]
        assert (listed["TargetSize"], listed["TargetIops"]) == (16, 500)
        assert await shop.code("ModifyVolume", VolumeId=ident, Size=9) == "InvalidParameterValue"
        (now,) = (await shop("DescribeVolumes", VolumeIds=[ident]))["Volumes"]
        assert (now["Size"], now["Iops"], now["Tags"]) == (16, 500, tags)
        await shop("DeleteVolume", VolumeId=ident)
        assert await shop.refused("DescribeVolumes", VolumeIds=[ident]) == (
            "InvalidVolume.NotFound",
            f"The volume '{ident}' does not exist.",
        )
        (kept,) = (await shop("ListVolumesInRecycleBin"))["Volumes"]
        assert (kept["VolumeId"], kept["Size"]) == (ident, 16)
        await shop("RestoreVolumeFromRecycleBin", VolumeId=ident)
        assert (await shop("DescribeVolumes", VolumeIds=[ident]))["Volumes"] == [now]

    in_shop(story)


def test_snapshots_and_copies_of_a_disk_in_use_on_another_host_have_its_data() -> None:
    async def story(shop: Shop) -> None:
        snapshot = await shop(
            "CreateSnapshot", VolumeId=shop.v1, Description="a < b",
            TagSpecifications=[{"ResourceType": "snapshot", "Tags": [{"Key": "x", "Value": "1"}]}],
        )  # fmt: skip
        ident = snapshot["SnapshotId"]
        assert (snapshot["State"], snapshot["VolumeId"]) == ("completed", shop.v1)
        assert (await shop("DescribeSnapshots", OwnerIds=["self"]))["Snapshots"] == [snapshot]
        assert (await shop("DescribeSnapshots", OwnerIds=["amazon"]))["Snapshots"] == []
        await shop.two.write(b"b")
        copy = await shop("CopySnapshot", SourceSnapshotId=ident, SourceRegion="us-east-1")
        await shop("DeleteSnapshot", SnapshotId=ident)
        assert (
            await shop.code("CreateVolume", AvailabilityZone=ZONE, SnapshotId=ident)
            == "InvalidSnapshot.NotFound"
        )
        old = await shop(
            "CreateVolume", AvailabilityZone=ZONE, SnapshotId=copy["SnapshotId"], Size=2
        )
        (new,) = (await shop("CopyVolumes", SourceVolumeId=shop.v1))["Volumes"]
        assert (old["Size"], old["SnapshotId"], "Tags" in old) == (2, copy["SnapshotId"], False)
        assert (new["Size"], new["SourceVolumeId"]) == (1, shop.v1)
        for volume, data in ((old, b"a"), (new, b"b")):
            record, _ = await shop.catalog.vdis.get(f"{volume['VolumeId']}.raw")
            assert record.size == volume["Size"] * GIB
            async with shop.two.other.opened(record.id) as opened:
                assert await read_bytes(opened, 0, 1) == data
        (kept,) = (await shop("ListSnapshotsInRecycleBin"))["Snapshots"]
        assert (kept["SnapshotId"], kept["Description"]) == (ident, "a < b")
        await shop("RestoreSnapshotFromRecycleBin", SnapshotId=ident)
        (back,) = (await shop("DescribeSnapshots", SnapshotIds=[ident]))["Snapshots"]
        assert back == snapshot

    in_shop(story)


def test_a_snapshot_that_another_host_has_just_made_can_be_used() -> None:
    async def story(shop: Shop) -> None:
        two = shop.two
        first = await two.one.snapshot(two.vdi, "a")
        await two.other.list()
        await two.one.copy_snapshot(first.id, "b")  # It is not in this list.
        copy = (await shop("DescribeSnapshots"))["Snapshots"][-1]["SnapshotId"]
        await shop("CreateVolume", AvailabilityZone=ZONE, SnapshotId=copy)

    in_shop(story)


def test_a_volume_in_use_stays_and_grows() -> None:
    async def story(shop: Shop) -> None:
        (listed,) = (await shop("DescribeVolumes"))["Volumes"]
        assert (listed["State"], listed["Tags"]) == ("in-use", [{"Key": "Name", "Value": "v1"}])
        code, message = await shop.refused("DeleteVolume", VolumeId=shop.v1)
        assert (code, "attached to" in message) == ("VolumeInUse", True)
        changed = (await shop("ModifyVolume", VolumeId=shop.v1, Size=3))["VolumeModification"]
        assert (changed["TargetSize"], shop.two.volume.size) == (3, 3 * GIB)
        (now,) = (await shop("DescribeVolumes"))["Volumes"]
        assert (now["Size"], now["Tags"]) == (3, listed["Tags"])
        await shop.two.other.grow(shop.two.vdi, GIB)
        assert shop.two.volume.size == 3 * GIB, "grow never cuts"
        (status,) = (await shop("DescribeVolumeStatus"))["VolumeStatuses"]
        assert status["VolumeStatus"]["Status"] == "ok"

    in_shop(story)


def test_a_growth_that_a_larger_one_overtakes_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(shop: Shop) -> None:
        read = shop.service.volume

        async def read_then_grow(ident: str) -> Any:
            found = await read(ident)
            await shop.two.other.grow(shop.two.vdi, 5 * GIB)
            return found

        monkeypatch.setattr(shop.service, "volume", read_then_grow)
        changed = (await shop("ModifyVolume", VolumeId=shop.v1, Size=3))["VolumeModification"]
        assert (changed["TargetSize"], shop.two.volume.size) == (5, 5 * GIB)

    in_shop(story)


def test_the_service_returns_the_released_types() -> None:
    async def story(shop: Shop) -> None:
        ident = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        (found,) = await shop.service.snapshots()
        name, tag, record, revision = found
        assert (name, tag, found.mod_revision) == ("v1.raw", ident, revision)
        assert await shop.service.snapshot(ident) == found
        assert await shop.service.find_snapshot(record.id) == found

    in_shop(story)
    assert Action._fields == ("handler", "parameters", "writes", "is_logged")


def test_a_lock_may_end_after_a_century_but_not_never() -> None:
    async def story(shop: Shop) -> None:
        ident = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        lock: dict[str, Any] = {"SnapshotId": ident, "LockMode": "governance"}
        locked = await shop("LockSnapshot", **lock, ExpirationDate="2200-01-01T00:00:00Z")
        assert locked["LockExpiresOn"].year == 2200
        refused = await shop.code("LockSnapshot", **lock, ExpirationDate="9999-12-31T00:00:00Z")
        assert refused == "InvalidParameterValue"

    in_shop(story)


def test_a_volume_is_attached_to_one_instance_at_a_time() -> None:
    async def story(shop: Shop) -> None:
        volume = (await shop("CreateVolume", AvailabilityZone=ZONE, Size=1))["VolumeId"]
        where = {"VolumeId": volume, "InstanceId": VM1, "Device": "/dev/sdf"}
        code, message = await shop.refused("DetachVolume", VolumeId=volume)
        assert (code, message) == (
            "IncorrectState", f"Volume '{volume}' is in the 'available' state.",
        )  # fmt: skip
        attached = await shop("AttachVolume", **where)
        (shown,) = (await shop("DescribeVolumes", VolumeIds=[volume]))["Volumes"]
        assert (shown["State"], shown["Attachments"]) == ("in-use", [attached])
        by_disk = [{"Name": "block-device-mapping.volume-id", "Values": [volume]}]
        by_name = [{"Name": "tag:Name", "Values": ["vm1"]}]
        for filters in (by_disk, by_name):
            (found,) = (await shop("DescribeInstances", Filters=filters))["Reservations"]
            assert found["Instances"][0]["InstanceId"] == VM1
        code, message = await shop.refused("DeleteVolume", VolumeId=volume)
        assert (code, message.endswith(f"attached to {VM1}")) == ("VolumeInUse", True)
        for changes, expected in (
            ({}, "VolumeInUse"),
            ({"Device": "/dev/sdg"}, "VolumeInUse"),
            ({"VolumeId": shop.v1}, "InvalidParameterValue"),  # The device is taken.
            ({"VolumeId": shop.v1, "Device": "/dev/sdg"}, "VolumeInUse"),
            ({"Device": "sd_f"}, "InvalidParameterValue"),
            ({"InstanceId": "i-0"}, "InvalidInstanceID.NotFound"),
        ):
            assert await shop.code("AttachVolume", **where | changes) == expected
        assert (
            await shop.code("DetachVolume", VolumeId=volume, InstanceId="i-0")
            == "InvalidAttachment.NotFound"
        )
        assert (await shop("DetachVolume", **where))["State"] == "detached"
        await shop("DeleteVolume", VolumeId=volume)

    in_shop(story)


def test_a_volume_that_a_program_has_just_closed_can_be_deleted() -> None:
    async def story(shop: Shop) -> None:
        ident = (await shop("CreateVolume", AvailabilityZone=ZONE, Size=1))["VolumeId"]
        record, _ = await shop.catalog.vdis.get(f"{ident}.raw")
        async with trio.open_nursery() as nursery, shop.two.one.opened(record.id) as volume:
            assert isinstance(volume, Volume)
            await volume.attach()
            nursery.start_soon(partial(shop, "DeleteVolume", VolumeId=ident))
            await trio.sleep(1)
        assert ident not in await shop.ids()

    in_shop(story)


def test_all_volumes_of_an_instance_get_snapshots_of_one_moment() -> None:
    async def story(shop: Shop) -> None:
        second = (await shop("CreateVolume", AvailabilityZone=ZONE, Size=1))["VolumeId"]
        record, _ = await shop.catalog.vdis.get(f"{second}.raw")
        disks = {str(shop.two.vdi): "/dev/sda", str(record.id): "/dev/sdb"}
        vm1 = replace(shop.host.instances()[VM1], disks=disks, since=dict.fromkeys(disks, "1.5"))
        shop.host.known = {VM1: vm1}
        await shop("CreateTags", Resources=[second], Tags=[{"Key": "a", "Value": "b"}])
        asked: dict[str, Any] = {"Description": "both", "CopyTagsFromSource": "volume"}
        made = await shop("CreateSnapshots", InstanceSpecification={"InstanceId": VM1}, **asked)
        found = {each["VolumeId"]: each for each in made["Snapshots"]}
        assert found.keys() == {shop.v1, second}
        assert found[second]["Tags"] == [{"Key": "a", "Value": "b"}]
        listed = (await shop("DescribeSnapshots"))["Snapshots"]
        assert {each["SnapshotId"] for each in listed} == {
            each["SnapshotId"] for each in found.values()
        }
        which: dict[str, Any] = {"InstanceId": VM1, "ExcludeDataVolumeIds": [second]}
        (one,) = (await shop("CreateSnapshots", InstanceSpecification=which))["Snapshots"]
        assert one["VolumeId"] == shop.v1
        which["ExcludeDataVolumeIds"].append(shop.v1)
        code = await shop.code("CreateSnapshots", InstanceSpecification=which)
        assert code == "InvalidParameterValue"

    in_shop(story)


def test_a_snapshot_is_locked_and_stays() -> None:
    async def story(shop: Shop) -> None:
        ident = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        wanted: dict[str, Any] = {"SnapshotId": ident, "LockDuration": 3}
        made = await shop("LockSnapshot", LockMode="governance", **wanted)
        assert (made["LockState"], made["LockDuration"]) == ("governance", 3)
        assert await shop.code("DeleteSnapshot", SnapshotId=ident) == "InvalidSnapshot.InUse"
        assert await shop("UnlockSnapshot", SnapshotId=ident) == {"SnapshotId": ident}
        made = await shop("LockSnapshot", LockMode="compliance", CoolOffPeriod=1, **wanted)
        assert (made["LockState"], made["CoolOffPeriod"]) == ("compliance-cooloff", 1)
        assert (await shop("LockSnapshot", LockMode="compliance", **wanted))["LockState"] == (
            "compliance"
        )
        for action, more in (
            ("UnlockSnapshot", {"SnapshotId": ident}),
            ("LockSnapshot", {"LockMode": "governance", **wanted}),
            ("LockSnapshot", {"LockMode": "compliance", "CoolOffPeriod": 1, **wanted}),
            ("LockSnapshot", {"LockMode": "compliance", **wanted, "LockDuration": 2}),
        ):
            assert await shop.code(action, **more) == "OperationNotPermitted"
        end = datetime.fromtimestamp(int(time.time()) + 9 * 86400, UTC)
        longer = {"SnapshotId": ident, "LockMode": "compliance", "ExpirationDate": end}
        assert (await shop("LockSnapshot", **longer))["LockExpiresOn"] == end
        absurd = {**longer, "ExpirationDate": datetime(9999, 12, 31, tzinfo=UTC)}
        assert await shop.code("LockSnapshot", **absurd) == "InvalidParameterValue"
        states = [{"Name": "lock-state", "Values": ["compliance"]}]
        (listed,) = (await shop("DescribeLockedSnapshots", Filters=states))["Snapshots"]
        assert (listed["SnapshotId"], listed["LockDuration"]) == (ident, 9)
        code = await shop.code("LockSnapshot", SnapshotId=ident, LockMode="compliance")
        assert code == "MissingParameter"

    in_shop(story)


def test_force_takes_a_volume_from_the_instance_that_is_named_and_from_no_other() -> None:
    async def story(shop: Shop) -> None:
        store, key = shop.catalog.store, shop.catalog.keys.lock(shop.two.vdi)
        code, message = await shop.refused(
            "DetachVolume", VolumeId=shop.v1, InstanceId="i-0", Force=True
        )
        assert (code, "vdi unlock --force v1.raw" in message) == ("IncorrectState", True)
        disk = str(shop.two.vdi)
        vm1 = replace(shop.host.instances()[VM1], disks={disk: "/dev/sda"}, since={disk: "1.5"})
        shop.host.known = {VM1: vm1, "i-2": vm1}
        code, message = await shop.refused("DetachVolume", VolumeId=shop.v1)
        assert (code, f"{VM1}, i-2" in message) == ("MissingParameter", True)

        async def silent(*_: object) -> None:
            raise RetryableError("it does not answer")

        async def another_holder_comes(purpose: Purpose, *_: object) -> None:
            lock = await store.get(key)
            assert lock is not None
            value = replace(LockRecord.decode(lock.value), purpose=purpose).encode()
            await store.commit(Transaction([], [Delete(key)]))
            await store.commit(Transaction([], [Put(key, value, lock.lease)]))
            await silent()

        where: dict[str, Any] = {"VolumeId": shop.v1, "InstanceId": VM1, "Force": True}
        shop.host.detach = partial(another_holder_comes, Purpose.USE)  # type: ignore[method-assign]
        assert await shop.code("DetachVolume", **where) == "VolumeInUse"
        assert await store.get(key) is not None
        # A mount that only makes its replicas equal, as after the death of a host.
        shop.host.detach = partial(another_holder_comes, Purpose.RESYNC)  # type: ignore[method-assign]
        assert (await shop("DetachVolume", **where))["State"] == "busy"
        assert await store.get(key) is not None
        shop.host.detach = silent  # type: ignore[method-assign, assignment]
        shop.host.off = {VM1}
        assert (await shop("DetachVolume", **where))["State"] == "busy"
        assert await store.get(key) is not None, "it is not the machine's that is switched off"
        shop.host.off = set()
        assert (await shop("DetachVolume", **where))["State"] == "detached"

    in_shop(story)


def test_a_client_token_makes_one_volume_whoever_asks_how_often() -> None:
    async def story(shop: Shop) -> None:
        wanted: dict[str, Any] = {"AvailabilityZone": ZONE, "Size": 1, "ClientToken": "t"}
        made = []

        async def create() -> None:
            made.append(await shop("CreateVolume", **wanted))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(create)
        assert [each["VolumeId"] for each in made] == [made[0]["VolumeId"]] * 4
        assert len(await shop.ids()) == 2
        assert (
            await shop.code("CreateVolume", **wanted | {"Size": 2}) == "IdempotentParameterMismatch"
        )
        for volume in ("DeleteVolume", ""):
            if volume:
                await shop(volume, VolumeId=made[0]["VolumeId"])
            else:
                await shop.catalog.trash.purge_all()
            code, message = await shop.refused("CreateVolume", **wanted)
            assert (code, "deleted" in message) == ("IdempotentParameterMismatch", True)

    in_shop(story)


def test_what_was_interrupted_is_completed_by_the_next_try(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(shop: Shop) -> None:
        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        wanted: dict[str, Any] = {
            "AvailabilityZone": ZONE, "SnapshotId": snapshot, "Size": 2, "ClientToken": "t",
        }  # fmt: skip

        async def fail(*_: object, **__: object) -> None:
            raise OutcomeUnknownError("etcd went away")

        for method in ("clone", "grow"):
            with monkeypatch.context() as broken:
                broken.setattr(shop.two.other, method, fail)
                assert await shop.code("CreateVolume", **wanted) == "Unavailable"
        made = await shop("CreateVolume", **wanted)
        assert (made["Size"], len(await shop.ids())) == (2, 2)
        record, _ = await shop.catalog.vdis.get(f"{made['VolumeId']}.raw")
        assert record.size == 2 * GIB

    in_shop(story)


def test_tags_change_of_all_resources_or_of_none() -> None:
    async def story(shop: Shop) -> None:
        async def tags() -> list[tuple[str, str, str]]:
            found = (await shop("DescribeTags"))["Tags"]
            return [(each["ResourceId"], each["Key"], each["Value"]) for each in found]

        async def set_tags(resources: list[str], **pairs: str) -> None:
            listed = [{"Key": key, "Value": value} for key, value in pairs.items()]
            await shop("CreateTags", Resources=resources, Tags=listed)

        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        both = [shop.v1, snapshot]
        await set_tags(both, a="1", b="2")
        there = [(snapshot, "a", "1"), (snapshot, "b", "2")]
        there += [(shop.v1, "Name", "v1"), (shop.v1, "a", "1"), (shop.v1, "b", "2")]
        assert await tags() == there
        one = [{"Key": "c", "Value": "3"}]
        for wrong, code in (
            ("vol-0123", "InvalidVolume.NotFound"),
            (snapshot.replace("snap", "vol"), "InvalidVolume.NotFound"),
            ("i-0123", "InvalidID"),
        ):
            assert await shop.code("CreateTags", Resources=[*both, wrong], Tags=one) == code
        for key in ("aws:x", "sheepfs.ebs", "sheepfs:copies", "", "x" * 129, "a\x7f"):
            bad = [*one, {"Key": key, "Value": "x"}]
            assert (
                await shop.code("CreateTags", Resources=both, Tags=bad) == "InvalidParameterValue"
            )
        many = [{"Key": f"k{number}", "Value": "ä" * 256} for number in range(50)]
        assert await shop.code("CreateTags", Resources=both, Tags=many) == "TagLimitExceeded"
        assert await tags() == there
        await shop(
            "DeleteTags", Resources=both, Tags=[{"Key": "a"}, {"Key": "b", "Value": "other"}]
        )
        assert await tags() == [(snapshot, "b", "2"), (shop.v1, "Name", "v1"), (shop.v1, "b", "2")]
        await shop("DeleteTags", Resources=both)
        await shop("CreateTags", Resources=[snapshot], Tags=many)
        assert len(await tags()) == 51

    in_shop(story)


def test_tag_actions_name_a_missing_parameter_as_amazon_does() -> None:
    async def story(shop: Shop) -> None:
        tags = [{"Key": "a", "Value": "1"}]
        for action, given, name in (
            ("CreateTags", {"Tags": tags}, "resourceIdSet"),
            ("CreateTags", {}, "resourceIdSet"),
            ("DeleteTags", {"Tags": tags}, "resourceIdSet"),
            ("DeleteTags", {}, "resourceIdSet"),
            ("CreateTags", {"Resources": [shop.v1]}, "tagSet"),
        ):
            wanted = ("MissingParameter", f"The request must contain the parameter {name}")
            assert await shop.refused(action, **given) == wanted
            # boto3 users write an empty list.
            empty = {"Resources": [], "Tags": [], **given}
            assert await shop.refused(action, **empty) == wanted

    in_shop(story)


def test_fast_restores_are_shown_where_they_were_enabled() -> None:
    async def story(shop: Shop) -> None:
        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1, Description="d"))["SnapshotId"]
        where: dict[str, Any] = {"SourceSnapshotIds": [snapshot], "AvailabilityZones": [ZONE]}
        await shop("EnableFastSnapshotRestores", **where)
        (found,) = (await shop("DescribeFastSnapshotRestores"))["FastSnapshotRestores"]
        assert (found["SnapshotId"], found["State"]) == (snapshot, "enabled")
        await shop("DisableFastSnapshotRestores", **where)
        assert (await shop("DescribeFastSnapshotRestores"))["FastSnapshotRestores"] == []
        (there,) = (await shop("DescribeSnapshots"))["Snapshots"]
        assert there["Description"] == "d"

    in_shop(story)


def test_places_and_defaults_are_told() -> None:
    async def story(shop: Shop) -> None:
        zones = (await shop("DescribeAvailabilityZones"))["AvailabilityZones"]
        assert [zone["ZoneName"] for zone in zones] == ["x-1a", "x-1b"]
        assert (await shop("DescribeRegions"))["Regions"][0]["RegionName"] == "x-1"
        (kind,) = (await shop("DescribeInstanceTypes", InstanceTypes=["qemu"]))["InstanceTypes"]
        assert kind["InstanceType"] == "qemu"
        assert (await shop("GetCallerIdentity", "sts"))["UserId"] == KEY
        zone = {"AvailabilityZoneId": zones[1]["ZoneId"]}
        volume = await shop("CreateVolume", Size=1, **zone)
        assert (volume["AvailabilityZone"], volume["Encrypted"]) == ("x-1b", True)
        found = await shop("DescribeVolumeAttribute", VolumeId=shop.v1, Attribute="autoEnableIO")
        assert found["AutoEnableIO"] == {"Value": False}
        snapshot = (await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"]
        asked = {"SnapshotId": snapshot, "Attribute": "createVolumePermission"}
        assert (await shop("DescribeSnapshotAttribute", **asked))["CreateVolumePermissions"] == []

    in_shop(story, region="x-1", zones="x-1a,x-1b", encrypted_disks=True)


REFUSED: list[tuple[dict[str, Any], str, str]] = [
    ({"AvailabilityZone": None}, "MissingParameter", "AvailabilityZone"),
    ({"AvailabilityZone": "mars"}, "InvalidParameterValue", "mars"),
    ({"Size": None}, "MissingParameter", "size/snapshot"),
    ({"Size": 0}, "InvalidParameterValue", "1 to 1048576"),
    ({"Size": 1 << 21}, "InvalidParameterValue", "1 to 1048576"),
    ({"Encrypted": True}, "UnsupportedOperation", "--encrypted-disks"),
    ({"KmsKeyId": "k"}, "InvalidParameterDependency", "KmsKeyId"),
    ({"MultiAttachEnabled": True}, "UnsupportedOperation", "Multi-Attach"),
    ({"OutpostArn": "o"}, "UnsupportedOperation", "OutpostArn"),
    ({"VolumeType": "io2"}, "MissingParameter", "iops"),
    ({"Iops": 500}, "InvalidParameterDependency", "iops"),
    ({"VolumeType": "gp3", "Iops": 0}, "InvalidParameterValue", "1 or more"),
    (
        {"VolumeType": "io2", "Iops": 300_000},
        "InvalidParameterValue",
        "Volume iops of 300000 is too high; maximum is 256000",
    ),
    (
        {"TagSpecifications": [{"ResourceType": "volume"}]},
        "InvalidParameterValue",
        "Tag specification must have at least one tag",
    ),
    (
        {"TagSpecifications": [{"ResourceType": "snapshot", "Tags": [{"Key": "a"}]}]},
        "InvalidParameterValue",
        "'snapshot' is not a valid taggable resource type",
    ),
]


def test_what_a_volume_cannot_be_is_refused_with_the_reason() -> None:
    async def story(shop: Shop) -> None:
        before = await shop.state()
        for changes, code, reason in REFUSED:
            wanted = {"AvailabilityZone": ZONE, "Size": 1, "DryRun": True, **changes}
            wanted = {name: value for name, value in wanted.items() if value is not None}
            found = await shop.refused("CreateVolume", **wanted)
            assert (found[0], reason in found[1]) == (code, True), (changes, found)
        for action in ("RunInstances", "ModifySnapshotTier"):
            message = f"The action {action} is not supported by sheepfs"
            assert await shop.refused(action) == ("UnsupportedOperation", message)
        assert await shop.state() == before

    in_shop(story)


def arguments(shop: Shop, snapshot: str, deleted: str, deleted_snapshot: str) -> dict[str, Any]:
    """Return parameters with which each action that writes would succeed."""
    zone, tags = {"AvailabilityZones": [ZONE]}, [{"Key": "a", "Value": "b"}]
    return {
        "CreateVolume": {"AvailabilityZone": ZONE, "Size": 1, "ClientToken": "t"},
        "CopyVolumes": {"SourceVolumeId": shop.v1},
        "DeleteVolume": {"VolumeId": deleted},
        "ModifyVolume": {"VolumeId": shop.v1, "Size": 2},
        "CreateSnapshot": {"VolumeId": shop.v1},
        "CreateSnapshots": {"InstanceSpecification": {"InstanceId": VM1}},
        "LockSnapshot": {"SnapshotId": snapshot, "LockMode": "governance", "LockDuration": 1},
        "UnlockSnapshot": {"SnapshotId": snapshot},
        "CopySnapshot": {"SourceSnapshotId": snapshot, "SourceRegion": "us-east-1"},
        "DeleteSnapshot": {"SnapshotId": snapshot},
        "EnableFastSnapshotRestores": {"SourceSnapshotIds": [snapshot], **zone},
        "DisableFastSnapshotRestores": {"SourceSnapshotIds": [snapshot], **zone},
        "CreateTags": {"Resources": [shop.v1], "Tags": tags},
        "DeleteTags": {"Resources": [shop.v1]},
        "RestoreVolumeFromRecycleBin": {"VolumeId": deleted},
        "RestoreSnapshotFromRecycleBin": {"SnapshotId": deleted_snapshot},
        "AttachVolume": {"VolumeId": deleted, "InstanceId": VM1, "Device": "/dev/sdf"},
        "DetachVolume": {"VolumeId": shop.v1},
    }


def test_dry_runs_and_keys_for_reading_change_nothing() -> None:
    async def story(shop: Shop) -> None:
        snapshots = [(await shop("CreateSnapshot", VolumeId=shop.v1))["SnapshotId"] for _ in "ab"]
        volume = (await shop("CreateVolume", AvailabilityZone=ZONE, Size=1))["VolumeId"]
        await shop("DeleteSnapshot", SnapshotId=snapshots[1])
        wanted = arguments(shop, snapshots[0], volume, snapshots[1])
        assert wanted.keys() == {name for name, action in EC2.items() if action.writes}
        await shop.host.attach(VM1, shop.two.vdi, "/dev/sda")
        reader = AwsClient(shop.api, READER)
        for action, parameters in wanted.items():
            if action == "RestoreVolumeFromRecycleBin":
                await shop("DeleteVolume", VolumeId=volume)
            if action == "AttachVolume":
                await shop("RestoreVolumeFromRecycleBin", VolumeId=volume)
            before = await shop.state()
            assert await shop.code(action, DryRun=True, **parameters) == "DryRunOperation"
            assert await reader.code(action, **parameters) == "UnauthorizedOperation"
            assert await shop.state() == before, action
        for action in EC2.keys() - wanted.keys():
            if "Attribute" not in action:
                await reader(action)
                assert await reader.code(action, DryRun=True) == "DryRunOperation"

    in_shop(story)


def test_a_deleted_key_is_refused_and_known_ones_go_on_for_a_minute_without_etcd() -> None:
    async def story(shop: Shop) -> None:
        other = AwsClient(shop.api, READER)
        assert (await other("GetCallerIdentity", "sts"))["UserId"] == READER
        await delete_key(shop.catalog, "look")
        await trio.sleep(5)
        assert await other.code("DescribeVolumes") == "AuthFailure"
        shop.two.world.clients["other"].partition(silent=True)
        await trio.sleep(30)
        assert (await shop("GetCallerIdentity", "sts"))["UserId"] == KEY
        start = trio.current_time()
        assert await shop.code("DescribeVolumes") == "Unavailable"
        assert trio.current_time() - start < 6
        await trio.sleep(40)
        assert await shop.code("GetCallerIdentity", service="sts") == "Unavailable"
        shop.two.world.clients["other"].heal()
        await trio.sleep(10)
        assert await shop.ids() == [shop.v1]

    in_shop(story)


def test_a_bug_ends_one_request_and_is_in_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(shop: Shop) -> None:
        async def fail() -> None:
            raise ZeroDivisionError

        with monkeypatch.context() as broken:
            broken.setattr(shop.catalog.vdis, "all", fail)
            code, message = await shop.refused("DescribeVolumes")
        assert code == "InternalError"
        assert "ZeroDivisionError" in caplog.text
        assert message.split()[-1] in caplog.text
        assert await shop.ids() == [shop.v1]
        text = "".join(shop.api.metrics())
        assert 'requests_total{action="DescribeVolumes",code="InternalError"} 1' in text

    in_shop(story)


def test_fast_restores_keep_the_descriptions_of_snapshots_made_outside_the_api() -> None:
    async def story(shop: Shop) -> None:
        for tag in ("a", "b"):
            await shop.two.one.snapshot(shop.two.vdi, tag)
        ids = [each["SnapshotId"] for each in (await shop("DescribeSnapshots"))["Snapshots"]]
        await shop("EnableFastSnapshotRestores", SourceSnapshotIds=ids, AvailabilityZones=[ZONE])
        after = (await shop("DescribeSnapshots"))["Snapshots"]
        assert {each["Description"] for each in after} == {"v1@a.raw", "v1@b.raw"}

    in_shop(story)

"""VDIs and snapshots whose id and attributes were decided before they are made."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import SheepError, SnapshotNotFoundError, UsageError, VdiExistsError
from sheepfs.runtime.callbacks import read_bytes
from sim.two_hosts import Two, tell_two


async def reserved(cluster: Cluster) -> int:
    vdis = cluster.catalog.vdis
    lease = await cluster.store.grant(60)
    return await cluster.catalog.records.commit(lambda draft: vdis.reserve_id(draft, lease))


async def attributes_of(cluster: Cluster, name: str) -> Mapping[str, str]:
    return (await cluster.catalog.vdis.get(name))[0].attributes


def test_what_is_made_by_another_holder_has_the_id_and_attributes_that_were_decided() -> None:
    async def story(two: Two) -> None:
        other, catalog = two.other, two.other.catalog
        snapshot, clone = await reserved(other), await reserved(other)
        await other.snapshot(two.vdi, "a", Birth(snapshot, {"sheepfs.ebs": "{}", "note": ""}))
        made = (await catalog.snapshots.of(two.vdi))[0].record
        assert (made.id, made.attributes) == (snapshot, {"sheepfs.ebs": "{}", "note": ""})
        assert (await other.clone(two.vdi, "c.raw", Birth(clone, {"x": "1"}))).id == clone
        assert await attributes_of(other, "c.raw") == {"x": "1"}
        # Both ids are used up, whoever tries again.
        for birth in (Birth(snapshot), Birth(clone)):
            with pytest.raises(SheepError, match="used already"):
                await other.clone(two.vdi, "d.raw", birth)
            with pytest.raises(VdiExistsError, match="used already"):
                await other.clone(made.id, "d.raw", birth)
            with pytest.raises(VdiExistsError, match="used already"):
                await catalog.vdis.create("d.raw", 0, reserved=birth.reserved)

    tell_two(story)


def test_a_copy_has_what_users_gave_to_its_source_and_nothing_internal() -> None:
    async def story(two: Two) -> None:
        attributes = {"owner": "anna", "sheepfs.ebs": "{}"}
        await two.other.catalog.vdis.update(two.vdi, lambda r: replace(r, attributes=attributes))
        await two.other.snapshot(two.vdi, "a")
        made = (await two.other.catalog.snapshots.of(two.vdi))[0]
        assert made.record.attributes == {"owner": "anna"}
        await two.other.clone(made.record.id, "c.raw")
        assert await attributes_of(two.other, "c.raw") == {"owner": "anna"}

    tell_two(story)


def test_a_snapshot_can_be_copied_and_outlives_what_it_is_a_copy_of() -> None:
    async def story(two: Two) -> None:
        other, catalog = two.other, two.other.catalog
        await other.snapshot(two.vdi, "a")
        source = (await catalog.snapshots.of(two.vdi))[0]
        ident = await reserved(other)
        await other.copy_snapshot(source.record.id, "b", Birth(ident, {"x": "1"}))
        await catalog.snapshots.delete(source.vdi_name, "a", keep_s=0)
        (copy,) = await catalog.snapshots.of(two.vdi)
        assert (copy.tag, copy.record.id, copy.record.attributes) == ("b", ident, {"x": "1"})
        other.names_changed()
        async with other.opened(ident) as volume:
            assert await read_bytes(volume, 0, 1) == b"a"
        with pytest.raises(SnapshotNotFoundError):
            await other._snapshots.copy_snapshot(source.record, "c")

    tell_two(story)


def test_a_request_to_a_holder_says_what_was_decided() -> None:
    for birth in (AS_USUAL, Birth(7), Birth(0, {}), Birth(9, {"a": "ä"})):
        assert Birth.decode(birth.encode()) == birth
    with pytest.raises(ValueError, match="names to strings"):
        Birth.decode({"attributes": "[1]"})
    with pytest.raises(UsageError):
        Birth(attributes={"": "x"}).attributes_after({})

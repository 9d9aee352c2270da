"""Every operation accepts a `Client`, and still the part of one that it declares."""

import ast
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from fakes.one_node import one_node
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepfs.admin.base import session, settings
from sheepfs.admin.base.client import open_client, with_cluster
from sheepfs.admin.disks import attachments, vdis
from sheepfs.admin.nodes.default_copies import get_default_copies, set_default_copies
from sheepfs.admin.platforms import console_users
from sheepfs.admin.transfer.images import export_image, import_image
from sheepfs.core.errors import VdiNotFoundError

ADMIN = REPOSITORY / "sheepfs/admin"
OPERATIONS = (
    "../api/*.py", "base/*.py", "cold/*.py", "disks/*.py", "health/*.py", "health/history/*.py",
    "nodes/*.py", "platforms/**/*.py", "repair/*.py", "transfer/images.py", "transfer/backup.py",
)  # fmt: skip
STEPS = (
    "base/features.py", "base/names.py", "cold/shard_check.py", "cold/survey.py", "disks/steps.py",
    "health/cold_settings.py", "nodes/lost_mounts.py", "repair/files.py", "repair/map_merge.py",
    "repair/missing_copies.py", "repair/object_users.py",
)  # fmt: skip
"""Modules with the steps that operations share."""


def test_no_operation_insists_on_a_part_of_a_client():
    assert [pattern for pattern in (*OPERATIONS, *STEPS) if not any(ADMIN.glob(pattern))] == []
    assert not [
        f"{path.name}: {function.name} needs @with_{part.lower()}"
        for pattern in OPERATIONS
        for path in ADMIN.glob(pattern)
        if str(path.relative_to(ADMIN)) not in STEPS
        for function in ast.parse(path.read_text()).body
        if isinstance(function, ast.AsyncFunctionDef) and not function.name.startswith("_")
        for first in function.args.args[:1]
        if (part := ast.unparse(first.annotation)) in ("Session", "Catalog", "Cluster", "Access")
        if not function.decorator_list
    ]


async def test_a_client_and_its_parts_are_accepted_by_position_and_by_name(monkeypatch):
    async with one_node() as site:
        monkeypatch.setattr(session, "Etcd", lambda _: site.etcd.client())
        async with open_client(session.Address("etcd", KEYS.cluster_name)) as client:
            await set_default_copies(client, 2)
            for handle in (client, client.session):
                assert await get_default_copies(handle) == 2
                assert await get_default_copies(session=handle) == 2
                assert (await settings.DISKS.get(handle)).copies == 2
            for handle in (client, client.catalog):
                assert not await console_users.all_users(handle)
        for handle in (site.client, site.mount):
            assert await attachments.lock_revision(cluster=handle, vdi=1) == 0


async def test_a_transfer_through_a_client_takes_names_exactly(tmp_path):
    source, copy = tmp_path / "source.raw", tmp_path / "copy.raw"
    source.write_bytes(b"a" * 8192)
    async with one_node() as site:
        await import_image(site.client, str(source), "vm1.raw")
        assert (await vdis.get(site.client, "vm1.raw")).size == 8192
        with pytest.raises(VdiNotFoundError):
            await export_image(site.client, "vm1", str(copy))
        await export_image(site.client, "vm1.raw", str(copy))
    assert copy.read_bytes() == source.read_bytes()


async def test_the_connection_ends_with_an_operation_that_fails():
    steps = []

    @asynccontextmanager
    async def connect():
        try:
            yield "used"
        finally:
            steps.append("closed")

    @with_cluster
    async def fail(cluster):
        steps.append(cluster)
        raise VdiNotFoundError("gone")

    async with one_node() as site:
        with pytest.raises(VdiNotFoundError):
            await fail(replace(site.client, connect=connect))
    assert steps == ["used", "closed"]

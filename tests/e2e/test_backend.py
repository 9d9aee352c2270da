"""What two hosts see of each other: backend conformance tests on a real cluster, and two mounts."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from backend_conformance import BackendConformance, Mounts

from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepfs.cluster.connecting import connect
from sheepfs.core.backend import Namespace
from sheepfs.core.errors import HeldElsewhereError

pytestmark = in_soak


async def delete_everything(namespace: Namespace, folder: str = "") -> None:
    """Leave an empty cluster to the next test."""
    with trio.fail_after(DEADLINE_S):
        for found in await namespace.list(folder):
            if found.is_folder:
                await delete_everything(namespace, found.name)
            while True:
                try:
                    await namespace.delete(found.name)
                    break
                except HeldElsewhereError:
                    await trio.sleep(0.1)


class TestCluster(BackendConformance):
    """Two clients of one real cluster."""

    @pytest.fixture
    async def mounts(self, shared_cluster: Mounted) -> AsyncIterator[Mounts]:
        etcd = shared_cluster.cluster.etcd_address
        name = shared_cluster.cluster.cluster
        async with connect(etcd, name, "here") as here, connect(etcd, name, "there") as there:
            await delete_everything(here)
            yield Mounts(here, there)


def test_a_name_that_another_host_deleted_and_made_again_is_the_new_file(
    mounted: Mounted, tmp_path: Path, soak: bool
) -> None:
    other = tmp_path / "other"
    mounted.cluster.mount(other)
    try:
        for turn in range(200 if soak else 15):
            (mounted.path / "again.raw").write_text(f"{turn:04}")
            assert (other / "again.raw").read_text() == f"{turn:04}"
            (mounted.path / "again.raw").unlink()
    finally:
        mounted.cluster.unmount(other)

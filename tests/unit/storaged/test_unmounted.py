"""An empty data directory where a node's disk should be mounted."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord, NodeWish
from storaged.membership.membership import register
from storaged.membership.unmounted import note_place, refuse_unmounted


@pytest.fixture
def mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[Path]:
    found = {Path("/"), tmp_path / "disk"}
    monkeypatch.setattr(Path, "is_mount", lambda path: path in found)
    return found


@pytest.mark.parametrize("name", ["disk", "disk/below", "link"])
async def test_it_is_refused_until_a_disk_is_there_or_the_node_is_removed(
    fake_etcd: FakeEtcd, tmp_path: Path, mounts: set[Path], name: str
) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "disk")
    directory = tmp_path / name
    node = await register(fake_etcd, KEYS, "uuid", None)
    await note_place(fake_etcd, KEYS, node, directory)
    await refuse_unmounted(fake_etcd, KEYS, directory)  # A new disk in the same place.
    mounts.remove(tmp_path / "disk")
    with pytest.raises(TerminalError, match=f"node {node} is not mounted at {tmp_path}/disk:"):
        await refuse_unmounted(fake_etcd, KEYS, directory)
    await refuse_unmounted(fake_etcd, KEYS, tmp_path / "another")
    await put(fake_etcd, KEYS.wish(node), NodeWish(node, removed=True).encode())
    await refuse_unmounted(fake_etcd, KEYS, directory)


async def test_a_node_of_an_older_version_keeps_nobody_out(
    fake_etcd: FakeEtcd, tmp_path: Path
) -> None:
    await register(fake_etcd, KEYS, "uuid", None)
    await refuse_unmounted(fake_etcd, KEYS, tmp_path)


async def test_the_last_start_counts_whichever_version_noted_it(fake_etcd, tmp_path, mounts):
    node, old = await register(fake_etcd, KEYS, "uuid", None), tmp_path / "old"
    await note_place(fake_etcd, KEYS, node, tmp_path / "disk")
    noted = NodeRecord(node, "uuid", 0, socket.gethostname(), str(old), str(old))
    await put(fake_etcd, KEYS.node(node), noted.encode())
    with pytest.raises(TerminalError, match="is not mounted"):
        await refuse_unmounted(fake_etcd, KEYS, old)
    await note_place(fake_etcd, KEYS, node, tmp_path / "disk")
    await refuse_unmounted(fake_etcd, KEYS, old)

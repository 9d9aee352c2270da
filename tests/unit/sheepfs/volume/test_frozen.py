"""Open snapshots."""

from __future__ import annotations

from pathlib import Path

import pytest

from fakes.static_cluster import static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.replication.object_reader import ObjectReader

BLOCK = 4096


async def test_a_backup_that_looks_for_data_asks_once_for_each_object(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []
    extents = ObjectReader.extents

    async def count(reader: ObjectReader, oid: int) -> bytes:
        asked.append(oid)
        return await extents(reader, oid)

    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        written = [OBJECT_SIZE * index + 4 * BLOCK * n for index in (0, 2) for n in range(5)]
        for offset in written:
            await mount.write(offset, b"a" * BLOCK)
        snapshot = mount.frozen(await mount.snapshot())
        monkeypatch.setattr(ObjectReader, "extents", count)
        found, offset = [], 0
        while (data := await snapshot.seek_data(offset)) is not None:
            found.append(data)
            offset = await snapshot.seek_hole(data)
            assert offset == data + BLOCK
        assert found == written
        assert len(asked) == 2

"""What users see of a deleted snapshot that a program still reads."""

from __future__ import annotations

import pytest

from e2e.soak import slow
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.core.errors import StillHeldError
from unit.sheepfs.admin.simulated import MIB, simulated


@slow
@simulated
async def test_it_is_listed_as_in_use_and_can_be_restored_but_not_purged(client, two):
    await vdis.create(client, "a", MIB)
    made = await snapshots.create(client, "a", "night")
    async with open_vdi(client, made.id):
        assert (await snapshots.delete(client, made.id, keep_s=0)).in_use
        (item,) = await trash.list_all(client)
        assert (item.in_use, item.until) == (True, None)
        with pytest.raises(StillHeldError, match="a@night is in use on "):
            await trash.purge(client, [made.id])
        assert await trash.purge_all(client) == []
        assert await trash.restore(client, made.id) == "a@night"
    assert not (await snapshots.delete(client, made.id, keep_s=0)).in_use
    assert await trash.list_all(client) == []

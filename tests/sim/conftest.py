import pytest

from sheepfs.core.geometry import is_map_object
from storaged.cold.shards import ShardStore
from storaged.replica.last_copy import LastCopy


@pytest.fixture
def final_drops(monkeypatch):
    """Unlink dropped shards, as a crowded drive does: quarantine would hide a wrong drop."""
    monkeypatch.setattr(ShardStore, "quarantine", ShardStore.drop)


@pytest.fixture
def current_maps(monkeypatch):
    """Have a lost log withhold no map, as if other nodes kept those: the disk can be written."""
    is_outdated = LastCopy.is_outdated

    async def unless_a_map(self, oid):
        return not is_map_object(oid) and await is_outdated(self, oid)

    monkeypatch.setattr(LastCopy, "is_outdated", unless_a_map)

import pytest

from storaged.cold.shards import ShardStore


@pytest.fixture
def final_drops(monkeypatch):
    """Unlink dropped shards, as a crowded drive does: quarantine would hide a wrong drop."""
    monkeypatch.setattr(ShardStore, "quarantine", ShardStore.drop)

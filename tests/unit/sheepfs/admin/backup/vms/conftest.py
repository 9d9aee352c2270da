import pytest

from unit.sheepfs.admin.backup.vms.hosts import Host


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path / "host", monkeypatch)

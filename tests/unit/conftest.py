"""sheepctl for tests of its commands."""

from __future__ import annotations

import pytest

from fakes.memory_etcd import FakeEtcd, FakeServer
from fakes.sheepctl_bench import Bench
from sheepfs.admin.base import session as cluster_session


@pytest.fixture
def sheepctl(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Bench:
    server = FakeServer()
    monkeypatch.setattr(cluster_session, "Etcd", lambda _endpoint: FakeEtcd(server))
    return Bench(server, capsys.readouterr)

"""A host in a directory, and sheepctl on that host."""

from __future__ import annotations

import pytest

from fakes.machine import FakeMachine
from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import Bench
from sheepfs.admin.base import session as cluster_session
from sheepfs.runtime.feedback import SHOW_NOTE


@pytest.fixture
def machine(tmp_path_factory) -> FakeMachine:
    """A host without any files yet; see `FakeMachine.install`. Its `server` is its etcd."""
    return FakeMachine(tmp_path_factory.mktemp("host"))


@pytest.fixture
def sheepctl(machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Bench:
    # For the commands that only ask a cluster, and so take no machine.
    monkeypatch.setattr(cluster_session, "Etcd", lambda _endpoint: FakeEtcd(machine.server))
    return Bench(machine.server, capsys.readouterr, machine)


@pytest.fixture
async def notes() -> list[str]:
    """What an async test's operations tell the user through `feedback.note`."""
    SHOW_NOTE.set((said := []).append)
    return said

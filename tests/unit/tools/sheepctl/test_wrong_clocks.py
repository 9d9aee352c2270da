"""Certificates and health where a clock is wrong."""

import time
from datetime import datetime, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from sheepctl.__main__ import main
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.checks.released import clock_advice, clock_reasons
from sheepfs.core.errors import TerminalError
from sheepfs.core.keys import Keys
from sheepfs.core.records import SecurityRecord
from sheepfs.core.wire import Op
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import CERTIFICATE, replace
from sheepfs.identity.private_key import make_key
from sheephost.system.enrollment import read_key, refuse_expired, renew

OURS, ID, DAY_S = Authority.create("ours"), "node-00000001", 86400
BAD = [
    {"days": 30},
    {"days": 0.04},
    {"days": -300},
    {"days": -400},
    {"authority": Authority.create("other")},
    {"key": make_key()},
    {"id_": "mount-00000001"},
    {"addresses": ()},
]


@pytest.fixture
def host(tmp_path, machine):
    OURS.issue(ID, "host", tmp_path, days=10, addresses=["10.0.0.1"])
    machine.use_identity(tmp_path)
    return tmp_path


def signed(host, days=0, authority=OURS, key=None, id_=ID, addresses=("10.0.0.1",)):
    clock = SimpleNamespace(now=lambda zone: datetime.now(zone) + timedelta(days=days))
    with patch("sheepfs.identity.authority.datetime", clock):
        return authority.certify(id_, "host", (key or read_key(host)).public_key(), 365, addresses)


class Signers:
    """A session with nodes that sign as told."""

    statuses = Session.statuses

    def __init__(self, host, *ways, tell_time=True):
        self.host, self.ways, self.tell_time = host, dict(enumerate(ways, 1)), tell_time
        self.map = SimpleNamespace(nodes={n: SimpleNamespace(id=n) for n in self.ways})
        self.cluster_map = AsyncMock(return_value=self.map)
        self.setting = AsyncMock(return_value=SecurityRecord())
        self.catalog, self.keys = AsyncMock(), Keys("test")

    async def ask(self, nodes, op, question=None):
        return {node.id: self._answer(op, self.ways[node.id]) for node in nodes}

    def _answer(self, op, way):
        if op is Op.CERTIFY:
            return {"certificate": signed(self.host, **way).decode()}
        return {"time": round(time.time() + way.get("days", 0) * DAY_S)} if self.tell_time else {}


@pytest.mark.parametrize("bad", BAD)
async def test_a_bad_certificate_replaces_nothing_and_the_next_signer_is_asked(machine, host, bad):
    before = describe(host)
    with pytest.raises(TerminalError, match="node 1 sent a bad one"):
        await renew(machine, Signers(host, bad, tell_time=False), host)
    assert describe(host) == before
    assert await renew(machine, Signers(host, bad, {}, tell_time=False), host)
    assert round((describe(host).until - before.until) / DAY_S) == 355


async def test_signers_with_right_clocks_come_first(machine, host):
    await renew(machine, Signers(host, {"days": -30}, {}, {}), host)
    assert round((describe(host).until - time.time()) / DAY_S) == 365


async def test_a_host_does_not_renew_at_a_signer_that_shares_its_wrong_clock(machine, host):
    with pytest.raises(TerminalError, match=r"this host's clock is .* ahead"):
        await renew(machine, Signers(host, {}, {"days": -30}, {"days": -30}), host)


def test_a_running_program_keeps_its_good_certificate(machine, host):
    before = machine.identity.client()
    replace(host / CERTIFICATE, signed(host, days=30))
    assert machine.identity.client() is before


def test_only_its_own_authority_mends_a_certificate_of_the_future(machine, host):
    replace(host / CERTIFICATE, signed(host, days=30))
    OURS.save(host / "ours")
    Authority.create("other").save(host / "other")
    assert main(["identity", "renew", str(host), "--authority", str(host / "other")], machine)
    with pytest.raises(TerminalError, match="not valid yet"):
        refuse_expired(machine, host)
    assert not main(["identity", "renew", str(host), "--authority", str(host / "ours")], machine)
    refuse_expired(machine, host)


@pytest.mark.parametrize(("days", "side"), [(2.5, "ahead"), (-2.5, "behind")])
@pytest.mark.parametrize("usual", [0, 9])
async def test_health_names_the_node_whose_clock_differs(days, side, usual):
    session = Signers(None, {"days": usual}, {"days": usual + days}, {"days": usual})
    statuses = await session.statuses(session.map)
    (reason,) = clock_reasons(statuses)
    assert reason.startswith("node 2 has clock skew: its clock is 2")
    assert side in reason
    assert bool(clock_advice(statuses)) == bool(usual)

"""Real members of one etcd, of which one has other data."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from e2e.soak import slow
from fakes.etcd_process import EtcdProcess
from sheepfs.api.analysis.shortages import etcd_alarms
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata import etcd as client
from sheepfs.metadata import etcd_probe, etcd_survey
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_identity import SeparateError
from sheepfs.metadata.etcd_probe import State, probe
from sheepfs.metadata.store import parse_endpoints

pytestmark = slow

WAIT_S = 30.0


@pytest.fixture
def members(tmp_path, monkeypatch):
    """Three members. On a busy machine, none of them is skipped for being slow."""
    monkeypatch.setattr(etcd_survey, "MOMENT_S", WAIT_S)
    monkeypatch.setattr(etcd_probe, "WAIT_S", WAIT_S)
    monkeypatch.setattr(client, "identify", lambda found, *_: etcd_survey.identify(found, WAIT_S))
    monkeypatch.setattr(client, "differing", lambda found: etcd_survey.differing(found, WAIT_S))
    three = [EtcdProcess(tmp_path / f"host{n}", f"host{n}") for n in (1, 2, 3)]
    with ExitStack() as cleanup:
        for member in three:
            member.join(other for other in three if other is not member)
            cleanup.callback(member.stop)
        yield three


def start(members):
    for member in members:
        member.launch()
    for member in members:
        member.wait()


async def fill(endpoints, *, keys, leases):
    """Both add entries to etcd's log, but only keys raise its revision."""
    async with Etcd(endpoints, WAIT_S) as etcd:
        for number in range(keys):
            await etcd.commit(Transaction([], [Put(f"key{number}", b"")]))
        for _ in range(leases):
            await etcd.grant(600)


@pytest.mark.parametrize("keys", [1, 9], ids=["behind", "ahead"])
async def test_a_member_with_other_data_is_named_and_avoided(members, tmp_path, keys):
    endpoints = ",".join(member.endpoint for member in members)
    database = tmp_path / "host1/data/member/snap/db"
    start(members)
    await fill(endpoints, keys=keys, leases=10)
    async with Etcd(endpoints, WAIT_S) as etcd:
        assert not etcd_alarms(await etcd.members())
        await etcd.make_room()  # This writes the database to its file.
    of_another_history = database.read_bytes()
    for member in members:
        member.forget()
    start(members)
    await fill(endpoints, keys=5, leases=50)
    members[0].stop()
    database.write_bytes(of_another_history)
    start(members[:1])

    async with Etcd(endpoints, WAIT_S) as etcd:
        assert len((await etcd.list("key"))[0]) == 5
        (reason,) = etcd_alarms(await etcd.members())
    assert "the data on host1 is not what the others have" in reason
    async with Etcd(endpoints.rpartition(",")[0], WAIT_S) as without_majority:
        with pytest.raises(SeparateError, match="no majority shows which is right"):
            await without_majority.get("key0")
    states = probe(parse_endpoints(endpoints), None, Keys("default"))
    assert states == [State.DIFFERS, State.WORKS, State.WORKS]
    members[0].stop()
    assert probe(parse_endpoints(members[0].endpoint), None, Keys("default")) == [State.STOPPED]

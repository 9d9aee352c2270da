"""The upkeep tries each chore, and health reports a run that has failed."""

import json
from argparse import Namespace
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest
import trio

from sheepctl.commands import host
from sheepfs.core.errors import TerminalError, UnreachableError
from sheepfs.metadata.work_records import read_work
from sheephost.drives import drive_sealing
from sheephost.procedures import rotate, upkeep
from unit.sheepfs.metadata.secret_site import make_site


@pytest.fixture
async def site(tmp_path, monkeypatch):
    return make_site(tmp_path, monkeypatch)


async def failures(session):
    return [work.record.failure for work in await read_work(session.catalog.records)]


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (UnreachableError("host3 is off"), "host3 is off"),
        (KeyError("surprise"), "KeyError"),
        (trio.sleep_forever, "has not ended within"),
    ],
)
async def test_a_bad_chore_stops_no_other(
    site, machine, monkeypatch, capsys, autojump_clock, fault, said
):
    session, members = site.session("host1"), AsyncMock(side_effect=fault)
    machine.open_session = lambda _: nullcontext(session)
    monkeypatch.setattr(session.store, "members", members)
    monkeypatch.setattr(drive_sealing, "seal_drives", AsyncMock(return_value={2: "it hangs"}))
    monkeypatch.setattr(upkeep, "keep_sealed", AsyncMock(return_value=[]))
    arguments = Namespace(
        etcd="127.0.0.1:1", cluster="test", renew=False, json=True, machine=machine
    )
    with pytest.raises(TerminalError, match=said):
        await host.host_upkeep(arguments)
    printed = json.loads(capsys.readouterr().out)
    assert (printed["unsealed_nodes"], "message" in printed["error"]) == ([2], True)
    (failure,) = await failures(session)
    assert said in failure
    assert "node 2's drive" in failure
    members.side_effect, members.return_value = None, []
    drive_sealing.seal_drives.return_value = {}
    assert await host.host_upkeep(arguments) == 0
    assert not await failures(session)


async def test_a_rotation_is_unfinished_once_it_has_replaced_the_key(site, machine):
    await site.seal()
    session, rotation = site.session("host1"), AsyncMock()
    site.down = {"host2", "host3"}
    with pytest.raises(TerminalError, match="too few"):
        await rotate._begin(machine, session, rotation, "test")
    assert not await failures(session)
    site.down, rotation.begin.side_effect = set(), UnreachableError("etcd is away")
    with pytest.raises(UnreachableError):
        await rotate._begin(machine, session, rotation, "test")
    assert await failures(session) == ["etcd is away"]

"""`sheepctl alert mute` and `unmute`, and what the status then says."""

import time

import pytest

from fakes.health_facts import cluster
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Session


@pytest.fixture(autouse=True)
def node_3_is_down(sheepctl, monkeypatch):
    async def ask(_session, nodes, *_):
        return {node.id: "refused" if node.id == 3 else {"total": 9, "free": 9} for node in nodes}

    monkeypatch.setattr(Session, "ask", ask)
    sheepctl.put(KEYS.map, cluster(down=[3], sync=(1, 2)).encoded)


def muted(sheepctl):
    status = sheepctl.good("status --json").json
    assert status["verdict"] == "degraded"
    return [each["code"] for each in status["findings"] if each["muted_until"]]


def test_a_mute_covers_what_follows_and_ends_by_itself(sheepctl, monkeypatch):
    made = sheepctl.good("alert mute node-down 3 --for 2d --json").json
    assert muted(sheepctl) == ["node-down", "groups-degraded"]
    assert sheepctl.good("status").out.startswith("health: degraded (2 muted)\nmuted  node 3")
    assert sheepctl.good("alert list --json").json["mutes"] == [made]
    monkeypatch.setattr(time, "time", lambda: made["until"])
    assert muted(sheepctl) == sheepctl.good("alert list --json").json["mutes"] == []


def test_a_mute_is_for_one_subject_or_for_all(sheepctl):
    assert "but there is: node-down 3" in sheepctl("alert mute node-down host3 --for 1h").err
    assert not muted(sheepctl)
    sheepctl.good("alert mute node-down --for 1h")
    assert muted(sheepctl)
    assert "without a subject" in sheepctl.bad(2, "alert unmute node-down 3")
    assert len(sheepctl.good("alert unmute node-down --json").json["unmuted"]) == 2
    assert not muted(sheepctl)
    assert "nothing to do" in sheepctl.good("alert unmute node-down").out


@pytest.mark.parametrize("name", ["drive-failing 1", "drive-failing"])
def test_a_much_worse_finding_is_loud_until_it_is_muted_again(name, sheepctl, monkeypatch):
    async def ask(_session, nodes, *_):
        return {node.id: report if node.id == 1 else "refused" for node in nodes}

    report = {"total": 9, "free": 9, "unreadable_blocks": 16}
    monkeypatch.setattr(Session, "ask", ask)
    for _ in range(2):
        sheepctl.good(f"alert mute {name} --for 90d")
        report["unreadable_blocks"] *= 3
        assert muted(sheepctl) == ["drive-failing"]
        report["unreadable_blocks"] *= 3
        assert not muted(sheepctl)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("node-dwon --for 1h", "no finding has the code"),
        ("node-down --for 0s", "between a second"),
        ("node-down --for 366d", "365 days"),
        ("node-down --for ever", "ever"),
    ],
)
def test_a_bad_mute_is_refused(sheepctl, words, error):
    assert error in sheepctl.bad(2, f"alert mute {words}")

"""The text of `sheepctl status` fits 100 columns, and says each thing once."""

import re
import sys
from collections import Counter
from dataclasses import replace

import pytest

from fakes.health_facts import cluster
from fakes.snapshot_taker import KEYS
from sheepctl.wrapping import wrap
from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import NodeState, PlacementGroup
from sheepfs.core.node_status import NodeReport
from sheepfs.core.quoting import command
from sheepfs.core.records import NodeRecord
from sheepfs.identity.roles import REVOKED

GIB = 1 << 30
NODES = range(1, 16)
"""Five hosts with three drives each. The third host has the nodes 7, 8 and 9."""
REFUSED = "cannot connect to {}: all attempts to connect failed: [Errno 111] Connection refused"
COPYING = {"groups_left": 40, "bytes_left": 90 * GIB, "bytes_done": GIB, "bytes_per_s": 1 << 26}
SITES = {
    "short": ("host{}", "10.0.0.{}"),
    "long": (
        "hypervisor-{}.server-room-2.frankfurt.example.com",
        "[2001:db8:85a3:8d3:1319:8a2e:370:734{}]",
    ),
}
STATES = {
    "healthy": {},
    "node down": {"down": [8]},
    "host down": {"down": [7, 8, 9]},
    "recovering": {"recovering": [7, 8, 9]},
    "all down": {"down": NODES},
}


@pytest.fixture
def status(sheepctl, monkeypatch):
    """Return a function that puts the cluster into a state, and returns its status."""

    def show(site="short", down=(), recovering=(), problem=REFUSED, **of_nodes):
        name, ip = SITES[site]
        found, nodes, answers = cluster(), {}, {}
        for n in NODES:
            host, drive = (n + 2) // 3, (n + 2) % 3
            zone, address = name.format(host), f"tls://{ip.format(host)}:{7000 + drive}"
            state = NodeState.RECOVERING if n in recovering else NodeState.ACTIVE
            nodes[n] = replace(
                found.nodes[1],
                **{"id": n, "address": address, "zone": zone},
                **{"state": NodeState.DOWN if n in down else state},
                **{field: value(n) for field, value in of_nodes.items()},
            )
            place = NodeRecord(n, "", host=zone, unit=f"sheepfs-storaged@disk{drive + 1}")
            sheepctl.put(KEYS.place(n), place.encode())
            report = NodeReport(node=n, host=zone, address=address, leader=n == 1, objects=153_600)
            report = replace(report, total=1800 * GIB, used=600 * GIB, free=1200 * GIB)
            report = replace(report, given_up_in_s=dict.fromkeys(down, 595.0))
            if n in recovering:
                report = replace(report, joining=40, recovery=COPYING)
            answers[n] = problem.format(address) if n in down else report.encode()
        groups = []
        for first in range(32):
            members = [(first + step) % 15 + 1 for step in (0, 3, 6)]
            sync = tuple(n for n in members if n not in (*down, *recovering)) or tuple(members)
            groups.append(PlacementGroup(7, sync, tuple(n for n in members if n in recovering)))
        sheepctl.put(KEYS.map, replace(found, nodes=nodes, pools={3: tuple(groups)}).encoded)

        async def ask(_session, asked, *_):
            return {node.id: answers[node.id] for node in asked}

        monkeypatch.setattr(Session, "ask", ask)
        return sheepctl("status").out

    return show


def unwrapped(text):
    return re.sub(r"\n +", " ", text)


def widest(text):
    """Leave out the first line, which is never wrapped, and colours."""
    return max(map(len, re.sub(r"\x1b\[[\d;]*m", "", text).splitlines()[1:]))


@pytest.mark.parametrize("site", SITES)
@pytest.mark.parametrize("state", STATES)
def test_it_fits_and_has_each_finding_once(site, state, status, sheepctl):
    text = status(site, **STATES[state])
    assert widest(text) <= 100, text
    rows = re.findall(r"^(\d+) +(?:active|down|recovering) ", text, re.MULTILINE)
    assert rows == list(map(str, NODES))
    whole = unwrapped(text)
    for each in sheepctl("status --json").json["findings"][:10]:
        assert whole.count(each["text"]) == 1, text
        assert f"[{each['code']} {each['subject']}".rstrip() + "]" in text
    to_do = Counter(re.findall(r"^to do +(.*)", whole, re.MULTILINE))
    assert set(to_do.values()) <= {1}, text


def test_one_node_is_down(status, sheepctl):
    text = status(down=[8])
    assert text.splitlines()[:2] == [
        "health: degraded (node 8 at tls://10.0.0.3:7001 is down;"
        " it is expected back within 9 min 55 s; and 1 more)",
        "degraded  see the first line [node-down 8]",
    ]
    assert "`sheepctl drive remove 8`" in text
    assert text.count("nodes that answer") == 1
    assert "nodes that answer: 14 of 15" in text
    assert "Connection refused" not in text
    assert "Connection refused" in sheepctl("node list").out
    assert sheepctl("cluster status").out == text


@pytest.mark.parametrize("site", SITES)
def test_a_dead_host_is_named_in_one_whole_command(site, status):
    text = status(site, down=[7, 8, 9])
    assert text.count(f"sheepctl host remove {SITES[site][0].format(3)}\n") == 1
    for node in (7, 8, 9):
        assert f"`sheepctl drive remove {node}`" in text


def test_a_recovery_says_once_to_wait(status):
    text = status(recovering=[7, 8, 9])
    assert re.search(r"recovery is at .*\nto do +wait: this ends by itself\n", text)
    assert text.count("this ends by itself") == 1


def test_silent_nodes_do_not_pass_for_empty_ones(status):
    assert "nodes that answer" not in status()
    text = status(down=NODES)
    for fact in ("space", "stored", "blocks", "stalled"):
        assert re.search(rf"^{fact} +unknown$", text, re.MULTILINE)


def test_columns_without_room_are_in_the_list_of_nodes(status, sheepctl):
    assert "tls://10.0.0.1:7000" in status()
    assert "node list" not in status()
    text = status(
        "long", rack=lambda n: f"rack-{n % 3}", device_class=lambda n: ("ssd", "hdd")[n % 2]
    )
    assert widest(text) <= 100
    assert "`sheepctl node list` has more columns" in text
    listed = sheepctl("node list").out
    for cell in ("tls://[2001:db8:85a3:8d3:1319:8a2e:370:7341]:7000", "rack-1", "153600", "hdd"):
        assert cell in listed


@pytest.mark.parametrize(("columns", "width"), [(200, 100), (80, 80)])
def test_a_terminal_is_filled_only_up_to_100_columns(columns, width, status, monkeypatch):
    in_a_pipe = status("long", down=[8])
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    text = re.sub(r"\x1b\[[\d;]*m", "", status("long", down=[8]))
    assert width - 10 < widest(text) <= width, text
    assert text.splitlines()[0] == in_a_pipe.splitlines()[0]


def test_a_node_that_has_revoked_this_host_is_on_another_side(status):
    text = status(down=[8], problem=REVOKED)
    assert "two sides" in text.splitlines()[0]
    assert "start node 8" not in text
    assert "revoked" not in text


@pytest.mark.parametrize(
    "kept",
    [
        "`journalctl -u etcd`",
        "[node-down 3]",
        "sheepctl cluster recover --accept-loss",
        "systemctl enable --now sheepfs-scheduler",
        command("sheepctl vdi unlock --force", "Ann's disk;  no. 2, (old).raw"),
        command("sheepctl vdi unlock --force", "-a b\n.raw"),
        "umount --lazy '/srv/a b';",
        "13.6 GiB",
    ],
)
def test_no_line_ends_within_what_is_pasted(kept):
    assert wrap(f"then: {kept} (on host1)", 1) == ["then:", kept, "(on", "host1)"]


def test_a_command_ends_with_its_clause():
    text = "run sheepctl top. Or else: umount /a; mount /a && systemctl start b, and wait"
    assert wrap(text, 1) == [
        *("run", "sheepctl top.", "Or", "else:", "umount /a;", "mount /a &&"),
        *("systemctl start b,", "and", "wait"),
    ]


def test_lines_are_filled_by_the_columns_that_they_take():
    assert wrap("ab  cd ef", 6) == ["ab  cd", "ef"]
    assert wrap("磁盘 磁盘", 8) == ["磁盘", "磁盘"]
    assert wrap("", 8) == [""]

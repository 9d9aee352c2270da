"""What `sheepctl metadata status` advises. tests/e2e/test_mistaken_recovery.py obeys it."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from fakes.memory_etcd import FakeEtcd, FakeServer
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeRecord, NodeWish
from sheepfs.core.timeline import UNKNOWN
from sheepfs.metadata.etcd_probe import State
from sheepfs.recovery.sources import NewerCopyRecord
from sheephost.restore.etcd_states import Members
from sheephost.restore.recovery_advice import Outage, Situation, with_etcd, without_etcd
from sheephost.restore.status import _strangers

ALL, ALONE = "WORKS WORKS WORKS", "WORKS STOPPED STOPPED"
NEWER = [NewerCopyRecord("h2", "new", "ab12cd34", 9, 0.0)]


def from_h1(states):
    return Members({f"h{n}": State[name] for n, name in enumerate(states.split(), 1)}, "h1")


@pytest.mark.parametrize(
    ("states", "member", "expected"),
    [
        ("WAITS SILENT SILENT", "good", "this host: sheepctl metadata recover --lost h2 h3"),
        ("WAITS SILENT SILENT", "outdated", "this host: sheepctl cluster restore"),
        ("STOPPED STOPPED STOPPED", "", "this host: sheepctl cluster restore"),
        ("STOPPED STOPPED WAITS", "", "h3: sheepctl metadata status"),
        ("STOPPED STOPPED DENIES", "good", "h3: systemctl stop etcd"),
    ],
)
def test_without_etcd(states, member, expected):
    advice = without_etcd(Outage(from_h1(states), bool(member), member == "outdated"))
    assert advice.describe()[-1] == f"Next, on {expected}"


@pytest.mark.parametrize(
    ("states", "seen", "expected"),
    [
        (ALONE, {}, "h2: sheepctl metadata rejoin"),
        (ALONE, {"running_elsewhere": {"h2": ""}}, "h1: systemctl stop etcd"),
        (ALONE, {"running_elsewhere": {"h2": ""}, "is_open": True}, "h2: systemctl restart"),
        (ALONE, {"diverged": {"h2": ""}, "is_held": True}, "h2: sheepctl cluster restore"),
        (ALONE, {"strangers": ["h2", "h3"]}, "h2: sheepctl metadata status"),
        ("STOPPED WORKS STOPPED", {"strangers": ["h3"]}, "h1: sheepctl metadata rejoin"),
        ("WAITS WORKS STOPPED", {"strangers": ["h3"]}, "h1: sheepctl metadata rejoin"),
        ("WORKS SILENT DENIES", {"strangers": ["h2", "h3"]}, "h3: sheepctl metadata status"),
        ("WORKS SILENT SILENT", {"strangers": ["h2"], "is_held": True}, "this host: sheepctl"),
        (ALONE, {"running_elsewhere": {"h2": UNKNOWN}}, "h2: sheepctl metadata status"),
        ("WORKS WORKS DENIES", {"running_elsewhere": {"h3": UNKNOWN}}, "h3: sheepctl metadata rej"),
        (ALL, {"diverged": {"h2": ""}}, "h2: sheepctl metadata rejoin"),
        (ALL, {"diverged": {"h3": "other"}, "can_serve": False}, "h3: sheepctl cluster restore"),
        (ALL, {"diverged": {"h3": "other"}}, "h3: sheepctl metadata rejoin"),
        (ALL, {"is_rolled_back": True}, "this host: sheepctl metadata accept"),
        (ALL, {"is_rolled_back": True, "is_outdated": True}, "this host: sheepctl cluster restore"),
        (ALL, {"newer": NEWER, "needs_adoption": True}, "h2: sheepctl cluster restore --from ab12"),
        (ALL, {"is_open": True, "absent": ["h2"]}, "this host: sheepctl metadata resume"),
        (ALL, {"is_held": True, "needs_adoption": True}, "this host: sheepctl metadata adopt"),
        (ALL, {"is_held": True, "absent": ["h2"]}, "this host: sheepctl cluster status"),
        (ALL, {"is_held": True}, "this host: sheepctl metadata release"),
    ],
)
def test_with_etcd(states, seen, expected):
    advice = with_etcd(Situation(from_h1(states), "new", [""], **seen))
    assert advice.describe()[-1].startswith(f"Next, on {expected}")
    assert "--accept-loss" not in advice.command


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("config fencing", []),
        ("config fencing remove-h2", ["h2", "h3"]),
        ("config fencing remove-h1", []),  # Only one of its two drives.
        ("config remove-h2 fencing", []),
        ("fencing remove-h2 config", []),  # An import.
        ("config remove-h2", []),
    ],
)
async def test_only_a_removal_since_the_recovery_makes_strangers(history, expected):
    """No node has an address of etcd's, as with `cluster init --network`."""
    store, keys = FakeEtcd(FakeServer()), Keys("c")
    puts = {
        "config": Put(keys.config, b"{}"),
        "fencing": Put(keys.fencing, b"{}"),
        "remove-h2": Put(keys.wish(2), NodeWish(2, removed=True).encode()),
        "remove-h1": Put(keys.wish(4), NodeWish(4, removed=True).encode()),
    }
    for event in history.split():
        store.server.commit(Transaction([], [puts[event]]))
    hosts = {1: "h1", 2: "h2", 3: "h3", 4: "h1"}
    places = [NodeRecord(node, "", host=host) for node, host in hosts.items()]
    removed = {"remove-h2": 2, "remove-h1": 4}
    left = hosts.keys() - set(map(removed.get, history.split()))
    nodes = {n: Node(n, NodeState.ACTIVE, f"10.1.0.{n}:7000", 1, hosts[n], 1.0) for n in left}
    store.members = AsyncMock(return_value=[])
    catalog = SimpleNamespace(places=SimpleNamespace(all=AsyncMock(return_value=places)))
    session = SimpleNamespace(store=store, keys=keys, catalog=catalog)
    assert await _strangers(session, from_h1(ALONE), ClusterMap(1, "c", nodes)) == expected

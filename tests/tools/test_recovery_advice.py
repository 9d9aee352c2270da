"""What `sheepctl metadata status` advises. tests/e2e/test_mistaken_recovery.py obeys it."""

import pytest

from sheepctl.setup.etcd_states import Members
from sheepctl.setup.recovery_advice import Outage, Situation, with_etcd, without_etcd
from sheepfs.core.timeline import UNKNOWN
from sheepfs.metadata.etcd_probe import State
from sheepfs.recovery.sources import NewerCopyRecord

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

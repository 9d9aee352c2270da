"""When alerts open, change and resolve, on a fake clock."""

from dataclasses import replace

import pytest

from fakes.health_facts import NOW, cluster, facts, members
from sheepfs.admin.health.alerts import conditions
from sheepfs.admin.health.alerts.conditions import of_backup
from sheepfs.admin.health.alerts.ledger import (
    KEEP_RESOLVED_S,
    MOST_ALERTS,
    Debouncer,
    Ledger,
    Progress,
)
from sheepfs.admin.health.alerts.messages import compose
from sheepfs.admin.health.checks.muting import Mute, apply_mutes
from sheepfs.admin.health.checks.verdict import judge
from sheepfs.core.clustermap import NodeState
from sheepfs.core.export_record import ExportsRecord
from sheepfs.core.node_status import RECOVERY_PAUSED, stalled_disk

DOWN = cluster("abcd", down=[4], sync=(1, 2))
REBUILDING = cluster(
    "abcd", down=[4], sync=(1, 2), joining=(3,), third={"state": NodeState.RECOVERING}
)
FAILED = of_backup("vm1", "the backup of vm1 failed: no space", "make room")


def health(cluster_map=None, mutes=(), **more):
    found = judge(facts(cluster_map, **more))
    return conditions.of_health(replace(found, findings=apply_mutes(found.findings, mutes)))


def says(cluster_map=None, **fields):
    return health(cluster_map, says=fields)


def stalled(*lines):
    return says(troubles=list(map(stalled_disk, lines)))


class Sender:
    def __init__(self):
        self.ledger, self.debouncer, self.now = Ledger(), Debouncer(30), 1000.0

    def sees(self, found, for_s):
        """Sample every 5 s; return how many changes were news."""
        before = self.ledger.number
        for _ in range(for_s // 5):
            self.now += 5
            ledger = self.debouncer.step(self.ledger, found, self.now, self.now)
            self.ledger = Ledger.decode(ledger.encode())
        return self.ledger.number - before


def test_blips_are_ignored_in_both_directions():
    sender = Sender()
    for _ in range(5):
        assert sender.sees(health(DOWN), 25) + sender.sees([], 60) == 0
    assert sender.sees(health(DOWN), 35) == 1
    assert sender.sees([], 25) + sender.sees(health(DOWN), 600) == 0
    assert sender.sees([], 35) == 1
    assert not sender.ledger.open


def test_a_flapping_problem_is_one_alert():
    sender = Sender()
    assert sum(sender.sees(health(DOWN), 15) + sender.sees([], 15) for _ in range(20)) == 1


def test_two_samples_far_apart_are_no_lasting_problem():
    sender = Sender()
    sender.sees(health(DOWN), 5)
    sender.now += 3600
    assert sender.sees(health(DOWN), 5) == 0


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (says(DOWN, given_up_in_s={4: 300}), says(REBUILDING, recovery={"groups_left": 1})),
        (health(REBUILDING), health(cluster("abcd", down=[4]))),
        (health(cluster("abcd"), silent=[4]), health(DOWN)),
        (says(free=9), says(free=8)),
        (says(unrepaired_blocks=3), says(unrepaired_blocks=12)),
        (stalled("a.raw: node 1 is silent"), stalled("a.raw: a drive is full")),
        (
            says(**ExportsRecord(1, 1, "a").status(1e5)),
            says(**ExportsRecord(1, 1, "a").status(1e7)),
        ),
        (
            says(packing={"gaps": [(129, 0, 5)]}),
            says(packing={"gaps": [(129, 0, 1)]}),
        ),
    ],
)
def test_numbers_and_stages_only_refresh_the_text(before, after):
    sender = Sender()
    assert sender.sees(before, 60) == 1
    assert sender.sees(after, 120) == 0
    assert sender.ledger.open["health"].text == after[0].text != before[0].text


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (health(DOWN), health(DOWN, silent=[3, 4])),
        (health(silent=[2]), health(silent=[3])),
        (health(DOWN), says(DOWN, peering=1)),
        (says(DOWN, free=9), says(free=9)),
        (says(free=9), says(free=0)),
        (says(unreadable_blocks=16), says(unreadable_blocks=80)),
        tuple(
            says(smart_problems=["it is damaged"], smart_amounts={"remapped": 8000, **more})
            for more in ({}, {"predicts_failure": 1})
        ),
        (says(wear_percent=90), says(wear_percent=100)),
        tuple(says(packing={"lost_packs": count}) for count in (1, 50)),
        tuple(says(packing={"gaps": [(129, 0, count)]}) for count in (1, 50)),
        tuple(says(inodes={"total": 1000, "free": free}) for free in (50, 0)),
        tuple(says(authority_until=NOW + days * 86400) for days in (170, 30)),
        (says(DOWN, peering=1), says(cluster("abcd", down=[4], sync=(1,)), peering=1)),
        tuple(says(recovery={"groups_left": 1, "waits": why}) for why in (RECOVERY_PAUSED, "full")),
        (health(members=members(answers=False)), health(members=members(answers=False, name="b"))),
        (health(REBUILDING), says(REBUILDING, recovery={"groups_left": 1, "waits": "no room"})),
        (stalled("vm 1.raw: why"), stalled("vm 1.raw: why", "vm 2.raw: why")),
    ],
)
def test_another_cause_or_verdict_is_news(before, after):
    sender = Sender()
    sender.sees(before, 60)
    since = sender.ledger.open["health"].since
    assert sender.sees(after, 600) == 1
    assert sender.ledger.open["health"].since == since


def test_slow_growth_adds_up_and_wavering_sends_nothing():
    sender, sent = Sender(), []
    for count in (10, 20, 49, 50, 49, 50, 2, 60, 250):
        sender.debouncer = Debouncer(30)  # Another host takes over.
        sent += [count] * sender.sees(says(unrepaired_blocks=count), 120)
    assert sent == [10, 50, 250]


@pytest.mark.parametrize("stored", ["", "{", "[]", '{"blocks-corrupt": {"blocks": null}}'])
def test_an_alert_without_a_usable_baseline_gets_one_silently(stored):
    sender = Sender()
    sender.sees(says(unrepaired_blocks=100), 60)
    sender.ledger = Ledger(1, {"health": replace(sender.ledger.open["health"], baselines=stored)})
    assert sender.sees(says(unrepaired_blocks=100), 120) == 0
    assert sender.sees(says(unrepaired_blocks=500), 35) == 1
    assert "Much worse now: blocks-corrupt" in sender.ledger.open["health"].text


def test_a_mute_opens_no_alert_and_its_end_sends_the_alert():
    sender, muted = Sender(), health(DOWN, [Mute("node-down", "4", NOW)])
    assert sender.sees(muted, 60) == 0
    assert not sender.ledger.alerts
    assert sender.sees(health(DOWN), 60) == 1
    assert sender.sees(muted, 600) == 1
    assert "only muted findings remain" in sender.ledger.open["health"].title
    assert sender.sees(health(DOWN), 60) == 1
    assert sender.sees(muted, 60) + sender.sees([], 60) == 2
    assert not sender.ledger.open


def test_a_muted_stall_is_no_news_beside_another_finding():
    fields = {"free": 9, "troubles": [stalled_disk("a.raw: why")]}
    assert health(mutes=[Mute("disk-stalled", "a.raw", NOW)], says=fields) == says(free=9)


def test_a_mute_lasts_while_its_node_resyncs():
    back = cluster(sync=(1, 2), joining=(3,), third={"state": NodeState.RECOVERING})
    assert health(back, [Mute("node-maintenance", "3", NOW)])[0].is_muted
    assert not health(back, [Mute("node-maintenance", "2", NOW)])[0].is_muted


def test_a_mute_hides_nothing_else():
    mutes = [Mute("node-down", "4", NOW), Mute("node-nearly-full", "", NOW)]
    for found in (
        health(DOWN, mutes, silent=[3, 4]),
        health(DOWN, mutes, says={"free": 0}),
        health(cluster("abcd", down=[4], sync=(1,)), mutes),
        health(cluster(sync=(1, 2)), mutes, says={"free": 9}),
    ):
        assert Sender().sees(found, 60) == 1


def test_a_successor_neither_repeats_nor_forgets():
    sender = Sender()
    sender.sees([*health(DOWN), FAILED], 60)
    sender.debouncer = Debouncer(30)
    assert sender.sees([FAILED], 600) == 1
    assert list(sender.ledger.open) == [FAILED.key]


def test_a_resolved_alert_waits_for_the_last_receiver_but_not_for_ever():
    sender = Sender()
    sender.ledger = sender.ledger.settled(["a", "b"], {}, sender.now)
    sender.sees([FAILED], 60)
    sender.sees([], 60)
    results = {"a": Progress(2), "b": Progress(0, "refused")}
    ledger = sender.ledger.settled(["a", "b", "new"], results, sender.now)
    assert [len(ledger.pending(each)) for each in ("a", "b", "new")] == [0, 1, 0]
    assert not ledger.settled(["a"], {}, sender.now).alerts
    assert not ledger.settled(["a", "b"], {"b": Progress(2)}, sender.now).alerts
    assert not ledger.settled(["a", "b"], {}, sender.now + KEEP_RESOLVED_S).alerts


def test_a_result_from_before_a_restore_of_etcd_swallows_nothing():
    sender = Sender()
    sender.sees([FAILED], 60)
    assert sender.ledger.settled(["a"], {"a": Progress(50)}, sender.now).pending("a")


def test_thousands_of_problems_fit_into_etcd_and_one_message():
    many = [replace(FAILED, key=f"backup/{n}", text="x" * 9000) for n in range(3000)]
    sender = Sender()
    assert sender.sees(many, 40) == MOST_ALERTS + 1
    assert sender.sees(many[::-1], 40) == 0
    assert len(sender.ledger.encode()) < 500_000
    assert "And 81 more" in compose("c", sender.ledger.pending("a")).body
    sender.sees([*many, *health(DOWN)], 40)
    assert "health" in sender.ledger.open

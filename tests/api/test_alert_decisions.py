"""When alerts open, change and resolve, on a fake clock."""

from dataclasses import replace

import pytest

from sheepfs.api.alerts import conditions
from sheepfs.api.alerts.conditions import of_backup
from sheepfs.api.alerts.ledger import KEEP_RESOLVED_S, MOST_ALERTS, Debouncer, Ledger, Progress
from sheepfs.api.alerts.messages import compose
from sheepfs.api.analysis.health import Health

DOWN = "node 2 at 10.0.0.2:7000 is down"
FEWER = "32 of 32 groups of the pool of 3 copies have fewer good copies than they should"
FAILED = of_backup("vm1", "the backup of vm1 failed: no space", "make room")


def health(*reasons, verdict="degraded"):
    return conditions.of_health(Health(verdict, reasons, (), 0, 0, 0, 0, (), 0, 0, ("start it",)))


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
        ([f"{DOWN}; it is expected back within 5 min", FEWER], [DOWN, "recovery is at 3 %"]),
        (["node 2 at 10.0.0.2:7000 does not answer: refused"], [f"{DOWN}, and silent: it hangs"]),
        (["node 1 is nearly full (9 % free); add disks"], ["node 1 is nearly full (8 % free); x"]),
        (["3 corrupt blocks were found"], ["12 corrupt blocks were found"]),
        (["it has waited for 45 s"], ["it has waited for 1 h 30 min"]),
    ],
)
def test_numbers_and_stages_only_refresh_the_text(before, after):
    sender = Sender()
    assert sender.sees(health(*before), 60) == 1
    assert sender.sees(health(*after), 120) == 0
    assert sender.ledger.open["health"].text == "\n".join(after)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (health(DOWN), health(DOWN, "node 3 at 10.0.0.3:7000 is down")),
        (health(DOWN), health("node 21 at 10.0.0.2:7000 is down")),
        (health(DOWN), health(DOWN, verdict="down")),
        (health(DOWN, "node 1 is nearly full"), health("node 1 is nearly full")),
        (health("node 1 is nearly full"), health("node 1 is full, writes fail")),
        (health("etcd on 10.0.0.1 does not answer"), health("etcd on 10.0.0.2 does not answer")),
    ],
)
def test_another_cause_or_verdict_is_news(before, after):
    sender = Sender()
    sender.sees(before, 60)
    since = sender.ledger.open["health"].since
    assert sender.sees(after, 600) == 1
    assert sender.ledger.open["health"].since == since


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

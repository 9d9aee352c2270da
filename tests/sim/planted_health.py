"""Planted bugs that make health lie, and that `truth/watch.py` finds."""

from sheepfs.admin.health.checks import copies, verdict
from sheepfs.cluster.stall_reporter import StallReporter


def overlook_missing_copies(put):
    """Health is `ok` while all groups are whole, whatever copies a disk lists."""
    put(verdict, "CHECKS", [each for each in verdict.CHECKS if each is not copies.check_copies])


def call_degraded_ok(put):
    """Health is `ok` while no request waits."""
    real = verdict.verdict_of
    put(verdict, "verdict_of", lambda findings: real(findings).replace("degraded", "ok"))


def tell_stalls_only_to_nodes(put):
    """Other hosts do not learn of the waiting guests on a host that is cut off."""
    put(StallReporter, "show", lambda self, stalls: None)


IN_HEALTH = {
    plant.__name__: plant
    for plant in (overlook_missing_copies, call_degraded_ok, tell_stalls_only_to_nodes)
}

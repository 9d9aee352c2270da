"""Checks of the exports of the metadata, and of a restore from one."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.base.text import moment
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.core.clustermap import NodeState
from sheepfs.core.doubt import ADOPT
from sheepfs.core.export_record import FOLLOWER, OWN_DIRECTORY
from sheepfs.core.restore import RELEASE
from sheepfs.core.timeline import describe
from sheepfs.recovery.hold import awaited, reasons_to_hold
from sheepfs.runtime.units import format_duration

FORGOTTEN_S = 3600.0
"""A hold that is a mere precaution is advice for so long. Then it degrades: it fills the drives."""


def check_newest_export(facts: Facts) -> Iterator[Finding]:
    """Warn by the newest export that any node knows: one may lack etcd, or have a fast clock."""
    known = [report for report in facts.answers.values() if report.export_age_s is not None]
    if not known or not all(report.export_overdue for report in known):
        return
    age_s, host = min((report.export_age_s or 0.0, report.export_host or "") for report in known)
    text = "the metadata was never exported"
    if host and not age_s:
        text = f"the last metadata export may be stale (a wrong clock on {host} has dated it)"
    elif host:
        age = format_duration(age_s // 3600 * 3600)
        text = f"the last metadata export is stale ({age} old, on {host})"
    remedy = (
        "on a metadata host, run `sheepctl metadata backup` and"
        " `systemctl enable --now sheepfs-export.timer`"
    )
    yield finding("export-stale", "", text, remedy)


def check_failed_exports(facts: Facts) -> Iterator[Finding]:
    """Name the hosts whose last export has failed: their copies grow old, whatever others do."""
    for job, why in sorted(facts.export_failures.items()):
        if job.endswith(FOLLOWER):
            host = job.removesuffix(FOLLOWER)
            if host not in facts.export_failures:
                text = f"changes of the metadata do not reach the drives of {host}: {why}"
                remedy = (
                    f"on {host}, mend what `journalctl -u sheepfs-follow` shows, and run"
                    " `systemctl restart sheepfs-follow`"
                )
                yield finding("export-failed", host, text, remedy)
            continue
        host = job.removesuffix(OWN_DIRECTORY)
        command = "sheepctl metadata backup" + ("" if host == job else " DIR")
        text = f"the last metadata export on {host} has failed: {why}"
        remedy = f"mend that, and run `{command}` on {host}"
        yield finding("export-failed", host, text, remedy)


def check_restore(facts: Facts) -> Iterator[Finding]:
    """Say why nothing is served yet after a restore."""
    if not facts.map.awaits_saved_maps:
        return
    if absent := ", ".join(map(str, awaited(facts.map, facts.answers))):
        text = f"the metadata was restored, and node {absent} may have a newer cluster map"
        remedy = "start it. If it is lost: sheepctl metadata resume"
        yield finding("restore-waits", "", text, remedy)
    else:
        yield finding("restore-waits", "", "the metadata was restored, and the nodes are starting")


def check_doubts(facts: Facts) -> Iterator[Finding]:
    """Name the disks that await a decision after a restore."""
    for name, reason in facts.doubts.items():
        text = f"{name} is doubtful, so it takes no writes and is not backed up: {reason}"
        yield finding("disk-doubtful", name, text, f"decide with a command that `{ADOPT}` prints")


def check_timelines(facts: Facts) -> Iterator[Finding]:
    """Name what a recovery has missed."""
    for node, timeline in sorted(facts.elsewhere.items()):
        text = (
            f"a recovery has left two sides: node {node} has gone on with {describe(timeline)},"
            f" but etcd is on {describe(facts.map.timeline)}"
        )
        yield finding("other-timeline", node, text)
    for copy in facts.newer_copies:
        text = f"{copy.host} has newer metadata than the recovery used, of {moment(copy.created)}"
        yield finding("newer-metadata", copy.host, text)
    if facts.awaits_adoption and not facts.map.awaits_saved_maps:
        text = "no VM can start, because the drives have data that the recovered metadata lacks"
        yield finding("adoption-due", "", text)


def check_hold(facts: Facts) -> Iterator[Finding]:
    """Say why no space is freed after a restore."""
    restore = facts.map.restore
    if restore is None or not (why := reasons_to_hold(facts.map)):
        return
    is_urgent = restore.seen.layer > restore.known.layer or any(
        node.state is NodeState.DOWN or node.up_since < facts.now - FORGOTTEN_S
        for node in facts.map.nodes.values()
    )
    text = f"no space is freed, because the metadata was restored: {'; '.join(why)}"
    remedy = f"bring back what is missing with `sheepctl metadata adopt`, then: {RELEASE}"
    yield finding("restore-holds-space" if is_urgent else "restore-unfinished", "", text, remedy)

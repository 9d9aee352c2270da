"""The check of backups. A fault in it is a finding too, and hides nothing else."""

from __future__ import annotations

import logging

from sheepfs.admin.backup.state.findings import findings_of
from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.core.quoting import cause

log = logging.getLogger(__name__)


def check_backups(facts: Facts) -> list[Finding]:
    """Return what is wrong with backups, or else why that is unknown."""
    if facts.backups.error:
        return [_unknown(facts.backups.error)]
    try:
        return list(findings_of(facts.backups, facts.now))
    except Exception as error:
        log.debug("the backup check failed", exc_info=True)
        return [_unknown(cause(error))]


def _unknown(why: str) -> Finding:
    return finding("backups-unknown", "", f"the backup check fails: {why}")

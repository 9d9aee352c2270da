"""Checks of certificates, and of the clocks on which they depend."""

from __future__ import annotations

import time
from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.clock_skew import MOST_SKEW_S, clock_offsets, cluster_offset, describe_skew

AUTHORITY_ENDS_SOON_S = 180 * 86400.0
"""Warn this long before an authority expires."""


def check_certificates(facts: Facts) -> Iterator[Finding]:
    """Name the certificates that expire soon: their hosts would be locked out."""
    reports = facts.answers.values()
    ending = {whose: until for report in reports for whose, until in report.certificates.items()}
    for whose, until in sorted(ending.items()):
        text = f"the certificate of the {whose} expires on {_day(until)}"
        remedy = "`sheepctl identity renew` there says why it does not renew itself"
        yield finding(
            "certificate-expires",
            whose.replace(" ", "/", 1),
            text,
            remedy,
            amounts=_urgency(until - facts.now),
        )


def check_authority(facts: Facts) -> Iterator[Finding]:
    """Warn if the authority expires soon, or if its replacement is unfinished."""
    reports = facts.answers.values()
    ends = [report.authority_until for report in reports if report.authority_until]
    if ends and min(ends) <= facts.now + AUTHORITY_ENDS_SOON_S:
        text = (
            f"the authority that signs all certificates expires on {_day(min(ends))}, and the"
            " cluster then stops working"
        )
        remedy = "`sheepctl identity rotate --begin` replaces it"
        yield finding(
            "authority-expires", "", text, remedy, amounts=_urgency(min(ends) - facts.now)
        )
    if any(report.rotation for report in reports):
        text = "the certificate authority is being replaced"
        remedy = "`sheepctl identity rotate` lists the hosts that it waits for"
        yield finding("authority-rotating", "", text, remedy)


def check_clocks(facts: Facts) -> Iterator[Finding]:
    """Name the clocks that differ from the median."""
    offsets = clock_offsets(facts.answers)
    usual_s = cluster_offset(offsets)
    for node, offset_s in offsets.items():
        if abs(offset_s - usual_s) > MOST_SKEW_S:
            text = f"node {node} has clock skew: its clock is {describe_skew(offset_s - usual_s)}"
            yield finding(
                "clock-skew",
                node,
                text,
                "check NTP on its host",
                amounts={"skew_s": abs(offset_s - usual_s)},
            )
    if abs(usual_s) > MOST_SKEW_S:
        text = f"clock skew: this host's clock is {describe_skew(-usual_s)}"
        yield finding("own-clock-skew", facts.own_host, text, "check NTP")


def _urgency(left_s: float) -> dict[str, float]:
    """Return an amount that grows as the time runs out, until the last hour."""
    return {"urgency": 86400 / max(left_s, 3600)}


def _day(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(seconds))

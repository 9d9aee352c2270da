"""Whether the regular export of the metadata is overdue. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from sheepfs.units import format_duration


def export_reasons(answers: Iterable[Mapping[str, Any]]) -> list[str]:
    """Warn by the newest export that any node knows: one may lack etcd, or have a fast clock."""
    known = [answer for answer in answers if "export_age_s" in answer]
    if not known or not all(answer["export_overdue"] for answer in known):
        return []
    newest = min(known, key=lambda answer: answer["export_age_s"])
    what = "the metadata was never exported"
    if host := newest["export_host"]:
        age = format_duration(newest["export_age_s"] // 3600 * 3600)
        what = f"the last metadata export is stale ({age} old, on {host})"
    return [
        f"{what}: on a metadata host, run `sheepctl metadata backup` and"
        " `systemctl enable --now sheepfs-export.timer`"
    ]

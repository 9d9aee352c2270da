"""`sheepctl cluster damage`: the disks, snapshots and byte ranges that are hit."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from dataclasses import asdict

from sheepctl.output import answer, confirm, print_table
from sheepfs.admin.base.session import open_cluster
from sheepfs.admin.repair.damage import (
    DamagedFile,
    DamageReport,
    accept_outdated,
    dismiss_losses,
    list_damage,
)
from sheepfs.admin.repair.damage_search import ACCEPTED_LOSS, OUTDATED, UNAVAILABLE
from sheepfs.runtime.service import go_first_without_memory
from sheepfs.runtime.units import format_size

SHOWN = 5
"""Ranges of each file; --json gives all."""
_REMEDIES = {
    "disk": "Restore a disk (sheepctl backup restore TARGET VDI --overwrite), or delete it"
    " (sheepctl vdi delete VDI --now).",
    "snapshot": "A snapshot cannot be repaired: sheepctl snapshot delete VDI@TAG --now",
    "trash": "Damaged items in the trash expire, or can be deleted with sheepctl trash purge.",
}
_DISMISS = (
    "Forget the accepted losses? The data that the lost nodes have can then no longer be brought"
    " back in full."
)


async def cluster_damage(arguments: Namespace) -> int:
    go_first_without_memory()  # It keeps the id of each object.
    is_dismissing = getattr(arguments, "dismiss", False)
    if is_dismissing and not arguments.yes:
        confirm(_DISMISS, "nothing was dismissed")
    async with open_cluster(arguments) as cluster:
        if is_dismissing:
            await dismiss_losses(cluster)
        if arguments.accept_outdated:
            await accept_outdated(cluster)
        report = await list_damage(cluster, deep=arguments.deep)
    if report.files and not arguments.json:
        rows = [row for file in report.files for row in _rows(file)]
        print_table(("NAME", "KIND", ">FROM BYTE", ">TO BYTE", ">SIZE", "CAUSE"), rows)
        print()
    content = asdict(report)
    if not report.given_up:
        del content["given_up"]
    answer(arguments, content, *_lines(report, arguments.deep))
    causes = {at.cause for file in report.files for at in file.ranges}
    if arguments.accept_outdated:
        causes.discard(ACCEPTED_LOSS)  # That is what the command was asked for.
    return 1 if causes or report.unanswered else 0


def _rows(file: DamagedFile) -> Iterator[tuple[object, ...]]:
    for at in file.ranges[:SHOWN]:
        yield file.name, file.kind, at.start, at.end, format_size(at.end - at.start), at.cause
    if rest := file.ranges[SHOWN:]:
        size = format_size(sum(at.end - at.start for at in rest))
        yield file.name, file.kind, rest[0].start, rest[-1].end, size, f"{len(rest)} more: --json"


def _lines(report: DamageReport, deep: bool) -> Iterator[str]:
    for node, why in sorted(report.unanswered.items()):
        yield f"node {node} did not report its damage: {why}"
    if report.unanswered and not report.files:
        yield "the other nodes know of no damage; whether there is any is unknown"
    elif not report.files:
        yield "no damage found" if deep else "no known damage; --deep reads all data"
    causes = {(file.kind, at.cause) for file in report.files for at in file.ranges}
    if any(cause == UNAVAILABLE for _, cause in causes):
        yield (
            "Unavailable data is on nodes that are down: start them, or see sheepctl cluster"
            " recover"
        )
    if report.files and report.given_up:
        yield (
            f"Node {', '.join(map(str, report.given_up))} was given up, and may still have this"
            " data. If it can run again, start it and see sheepctl cluster check before you delete"
            " anything."
        )
    for kind in sorted(
        {kind for kind, cause in causes if cause not in (UNAVAILABLE, ACCEPTED_LOSS)}
    ):
        yield _REMEDIES[kind]
    if any(cause == ACCEPTED_LOSS for _, cause in causes):
        yield (
            "Since an accepted loss, these ranges may read as older data or zeros. Restore the"
            " disks, or check their file systems. Then end this listing with --dismiss."
        )
    if any(cause == OUTDATED for _, cause in causes):
        yield (
            "Outdated data may lack flushed writes, so reads fail. To read it as it is: sheepctl"
            " cluster damage --accept-outdated"
        )

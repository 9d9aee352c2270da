"""Disks and snapshots whose data has fewer copies than is shown for them."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.api.checks.facts import Facts
from sheepfs.api.checks.finding import Finding, finding
from sheepfs.core.quoting import command


def check_copies(facts: Facts) -> Iterator[Finding]:
    """Name each of them, and say if some could not be judged."""
    for each in facts.copies.shortfalls:
        if each.is_snapshot:
            remedy = (
                "a snapshot cannot get more copies, so delete it. To keep its contents, first clone"
                " it, and run `sheepctl vdi copies` on the clone"
            )
        else:
            remedy = f"run `{command('sheepctl vdi copies', each.name, each.shown)}`"
        text = f"some data of {each.name} has only {each.fewest} of its {each.shown} copies"
        yield finding("copies-missing", each.name, text, remedy)
    if count := facts.copies.unchecked:
        text = (
            f"the copies of {count} disks or snapshots were not counted: their maps were not read"
        )
        yield finding("copies-uncounted", "", text)

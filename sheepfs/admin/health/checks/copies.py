"""Data that has fewer copies than is shown for it, and moves that do not get on."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.moves import cancel_command, describe_move
from sheepfs.core.quoting import command


def check_copies(facts: Facts) -> Iterator[Finding]:
    """Name each disk and snapshot that lacks copies, and say if some could not be judged."""
    for each in facts.copies.shortfalls:
        change = command("sheepctl vdi copies", each.name, each.shown)
        move = facts.moves.get(each.name)
        if each.is_snapshot:
            remedy = (
                "a snapshot cannot get more copies, so delete it. To keep its contents, first clone"
                " it, and run `sheepctl vdi copies` on the clone"
            )
        elif each.name in facts.lost_movers or (move and move.move_problem):
            remedy = "get its move going again: see the finding `move-stopped`"
        elif move and move.is_moving:
            remedy = f"wait for its move. To watch it, or if no mount runs: {change}"
        else:
            remedy = f"run `{change}`"
        text = f"some data of {each.name} has only {each.fewest} of its {each.shown} copies"
        yield finding("copies-missing", each.name, text, remedy)
    if count := facts.copies.unchecked:
        text = (
            f"the copies of {count} disks or snapshots were not counted: their maps were not read"
        )
        yield finding("copies-uncounted", "", text)
    if count := facts.copies.forbidden:
        text = (
            f"the copies of {count} disks or snapshots were judged only by their records:"
            " this certificate may not read their maps"
        )
        yield finding("copies-not-visible", "", text)


def check_moves(facts: Facts) -> Iterator[Finding]:
    """Name the moves that have failed or lost their host, since no command may be there to tell."""
    for name, record in facts.moves.items():
        stopped = f"{name} is {describe_move(record)}, but that has stopped"
        if owner := facts.lost_movers.get(name):
            text = f"{stopped}: {owner} was copying it, and has lost contact with etcd"
            remedy = (
                "if that host is dead, the move goes on within an hour, or when a VM starts on the"
                f" disk. To go on now: {command('sheepctl vdi unlock --force', name)}"
            )
            yield finding("move-stopped", name, text, remedy)
        elif record.move_problem:
            text = f"{stopped}: {record.move_problem}"
            remedy = (
                f"mend that, and the move goes on by itself. To cancel it: {cancel_command(name)}"
            )
            yield finding("move-stopped", name, text, remedy)

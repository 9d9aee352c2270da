"""`sheepctl leave`: this host leaves its cluster for good."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.admin.base.text import quoted
from sheephost.procedures import leave as procedure


async def leave(arguments: Namespace) -> int:
    left = await procedure.leave(machine_of(arguments), Terminal(arguments), where_of(arguments))
    content = {"left": not arguments.dry_run, **left.plan.content()}
    if arguments.dry_run:
        return answer(arguments, content)
    return answer(
        arguments,
        content,
        "This host is in no cluster now. It can join this or another cluster.",
        *(f"Its old data is still in {quoted(directory)}." for directory in left.old_data),
        "To erase what is left and unmount its drives: sheepctl host reset",
    )

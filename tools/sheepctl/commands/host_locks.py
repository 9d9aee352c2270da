"""The command `sheepctl host await-locks`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheephost.procedures import await_locks


async def host_await_locks(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    done = await await_locks.await_locks(machine, terminal, where_of(arguments), arguments.mount)
    if not done.problems:
        lines = f"no former mount at {done.mount} has locks", "all groups serve"
        return answer(arguments, {"ok": True}, *lines)
    advice = "some guests may fail to start: see sheepctl cluster status"
    answer(arguments, {"ok": False, "reasons": done.problems}, *done.problems, advice)
    return 1

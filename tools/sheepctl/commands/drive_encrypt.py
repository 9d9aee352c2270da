"""`sheepctl drive encrypt`: encrypt a plain drive of this host, while the cluster runs."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheephost.procedures import drive_encrypt as procedure


async def drive_encrypt(arguments: Namespace) -> int:
    machine, terminal, where = machine_of(arguments), Terminal(arguments), where_of(arguments)
    old, new, plan = await procedure.encrypt_drive(machine, terminal, where, arguments.drive)
    content = {"node": old, "new_node": new, **plan.content()}
    if new is None:
        return answer(arguments, content)
    if new == old:
        return answer(arguments, content, f"The drive of node {old} is encrypted already.")
    done = f"The drive of node {old} is encrypted. It is now node {new}, and has its data."
    return answer(arguments, content, done)

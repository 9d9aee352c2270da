"""`sheepctl drive open`: unlock an encrypted drive with the saved cluster key, without etcd."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.cluster_key import read_cluster_key
from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of
from sheepfs.core.quoting import quoted
from sheephost.procedures import drive_open as procedure


async def drive_open(arguments: Namespace) -> int:
    machine, device, key = machine_of(arguments), arguments.disk, None
    if arguments.key:
        # First, or somebody who is not root would only learn that the key's file is unreadable.
        procedure.checked_header(machine, device)
        key = read_cluster_key(arguments.key)
    terminal = Terminal(arguments, is_quiet=True)
    mapping, key_file = await procedure.open_drive(machine, terminal, device, key)
    content = {"device": str(mapping), "key_file": str(key_file)}
    done = f"{device} is unlocked, and this host has its key in {key_file}."
    return answer(arguments, content, done, f"To read it: mount -o ro {quoted(mapping)} DIR")

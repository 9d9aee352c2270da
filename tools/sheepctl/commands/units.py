"""`sheepctl units`: the systemd units, for an installation without the Debian packages."""

from __future__ import annotations

import sysconfig
from argparse import Namespace
from pathlib import Path

import trio

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of
from sheephost.procedures import units as procedure


def units(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    programs = Path(sysconfig.get_path("scripts"))
    directory = None if arguments.directory is None else Path(arguments.directory)
    place, files = trio.run(procedure.install_units, machine, terminal, programs, directory)
    facts = {"files": [str(path) for path in files], "programs": str(programs)}
    return answer(arguments, facts, f"Wrote {len(files)} units to {place}")

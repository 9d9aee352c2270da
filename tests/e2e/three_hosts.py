"""Booted Debian hosts that are set up with the README's commands."""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent
from typing import Any

from e2e import debian_hosts
from e2e.debian_hosts import REPOSITORY, Layer, System
from e2e.partition import Hosts
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import StartError, wait_for

SUITES = ("bookworm", "trixie")
NAMES = ("host1", "host2", "host3")
SETTLE_S = 180.0
GROUPS = 64
"""Fewer than the default: a host that leaves hands them over a few at a time."""


@dataclass(frozen=True)
class Steps:
    """What the README tells people to type."""

    install: str
    init: str
    look: str


def read_steps() -> Steps:
    """Take the steps out of the README. Fails if there are more or fewer than this test does."""
    text = (REPOSITORY / "README.md").read_text()
    section = text.split("\n## Three hosts\n")[1].split("\n## ")[0]
    install, init = (
        dedent(block).strip() for block in re.findall(r"(?:^ {4,}\S.*\n)+", section, re.MULTILINE)
    )
    (look,) = re.findall(r"`(sheepctl cluster status)`", section)
    # The hosts of the test have their disk already.
    return Steps(install, re.split(" --disk| --drive", init)[0], look)


def commands_in(page: str, heading: str) -> list[str]:
    """Return the indented lines of one section of the manual."""
    section = (REPOSITORY / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return re.findall(r"^ {4,}(\S.*)", section, re.MULTILINE)


def installed(
    steps: Steps,
    suite: str,
    directory: Path,
    *more: str,
    release: str = "",
    base: Path | None = None,
) -> list[Path]:
    """Make the tree that all hosts have once the README's first command, and `more`, are done.

    Args:
        base: the Debian to install on, if not the bare one.
    """
    bare = base or debian_hosts.bare_tree(suite)
    packages = debian_hosts.packages(suite, directory / "packages", release)
    layer = Layer(directory / "installed", bare)
    try:
        for package in packages.glob("*.deb"):
            shutil.copy(package, layer.root / "root")
        debian_hosts.run_in_tree(layer.root, "apt-get update")
        start = time.monotonic()
        debian_hosts.run_in_tree(layer.root, f"cd /root\n{steps.install}")
        print(f"{steps.install}: {time.monotonic() - start:.0f} s")
        for command in more:
            debian_hosts.run_in_tree(layer.root, command)
    finally:
        layer.unmount()
    return [layer.changes, bare]


@contextmanager
def made_of(trees: list[Path], names: Sequence[str]) -> Iterator[list[System]]:
    """Give hosts that are still off, at 10.0.0.1 and on."""
    directory = Path(SCRATCH, f"sheepfs-three-hosts-{os.getpid()}")
    hosts = Hosts(names, "10.0.0")
    layers: list[Layer] = []
    made: list[System] = []
    try:
        hosts.make()
        for name in names:
            layers.append(Layer(directory / name, *trees))
            disk = directory / f"{name}-disk"
            made.append(System(name, layers[-1].root, hosts.network(name), disk))
        yield made
    finally:
        for system in made:
            system.switch_off()
        hosts.remove()
        for layer in layers:
            layer.remove()
        shutil.rmtree(directory, ignore_errors=True)


def typed(system: System, command: str) -> str:
    """Type a command, and tell how long it took."""
    start = time.monotonic()
    said = system.type(command)
    shown = re.sub(r"sheepfs-\S{40,}", "TOKEN", f"{said}{command}")
    print(f"{system.name}: {shown}: {time.monotonic() - start:.0f} s")
    return said


def status(system: System, steps: Steps) -> dict[str, Any]:
    """Return what the README's last command tells; nothing while it fails."""
    done = system.type(f"{steps.look} --json 2>/dev/null || true")
    found: dict[str, Any] = json.loads(done or "{}")
    return {"verdict": "", "nodes": [], **found}


def wait_healthy(system: System, steps: Steps, nodes: int = len(NAMES)) -> None:
    def is_healthy() -> bool:
        found = status(system, steps)
        return (
            found["verdict"] == "ok" and not found.get("activity") and len(found["nodes"]) == nodes
        )

    try:
        wait_for(is_healthy, SETTLE_S, "the cluster to be well")
    except StartError as error:
        seen = system.type(f"{steps.look} 2>&1 || true")
        raise StartError(f"{error}\n{seen}\n{system.journal()}") from error

"""The steps that give a host of a cluster one more disk, with a storage daemon of its own."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from sheepctl.setup import host_plan
from sheepctl.setup.steps import Step, write

SETTINGS = Path("/etc/default")
ENABLED = Path("/etc/systemd/system")
FIRST_PORT = 7000
_PREFIX = "sheepfs-storaged-"


def disk_steps(disk: Path) -> Iterator[Step]:
    """Yield the steps that add a block device or an empty directory."""
    place = _place_for(disk)
    settings = SETTINGS / f"{_PREFIX}{place.name}"
    *use, start = host_plan.storage_steps(disk, place)
    yield from use
    # The first disk's daemon has the default port.
    if place != host_plan.DISK:
        yield Step(f"its port in {settings}", lambda: write(settings, _options()), settings.exists)
    yield start


def _place_for(disk: Path) -> Path:
    """Return the data directory for a disk: where it is already, or else the first free one."""
    parent = host_plan.DISK.parent
    for place in sorted(parent.glob("*")):
        if place == disk.absolute() or host_plan.is_used(disk, place):
            return place
    return next(place for n in count(1) if _is_free(place := parent / f"disk{n}"))


def _is_free(place: Path) -> bool:
    """Return False also for the empty mount point of a disk that is away."""
    if place.is_symlink() or place.is_mount() or any(place.glob("*")):
        return False
    return not any(ENABLED.glob(f"*.wants/sheepfs-storaged@{place.name}.service"))


def _options() -> str:
    """Return a new daemon's settings: a port of its own, and otherwise where the others are."""
    others = "\n".join(
        line
        for file in (SETTINGS / "sheepfs", *sorted(SETTINGS.glob(f"{_PREFIX}*")))
        if file.exists()
        for line in file.read_text().splitlines()
        if line.lstrip().startswith("STORAGED_OPTIONS=")
    )
    taken = {int(port) for port in re.findall(r":(\d+)\b", others)}
    port = next(port for port in count(FIRST_PORT + 1) if port not in taken and _is_unused(port))
    addresses = {
        "listen": "0.0.0.0",
        **dict(re.findall(r"--(listen|advertise)[ =](\S*):\d+", others)),
    }
    options = [f"--{name} {address}:{port}" for name, address in addresses.items()]
    # Disks of one host fail together: in two zones, they could get all copies of a group.
    options += re.findall(r"""--zone[ =][^\s"']+""", others)[:1]
    return f"STORAGED_OPTIONS={' '.join(options)}\n"


def _is_unused(port: int) -> bool:
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True

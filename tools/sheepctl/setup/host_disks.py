"""The steps that give a host of a cluster one more disk, with a storage daemon of its own."""

from __future__ import annotations

import re
import shlex
import socket
from collections.abc import Iterator
from itertools import count, pairwise
from pathlib import Path

from sheepctl.setup import host_plan
from sheepctl.setup.steps import Step, carry_out, exclusively, with_settings, write
from sheepfs.core.errors import UsageError
from sheepfs.host_settings import read_file
from sheepfs.service import DEFAULT_CLUSTER, DEFAULT_ETCD

SETTINGS = Path("/etc/default")
ENABLED = Path("/etc/systemd/system")
FIRST_PORT = 7000
_PREFIX = "sheepfs-storaged-"
_OPTIONS = "STORAGED_OPTIONS"
_PLACING = ("--listen", "--advertise", "--zone", "--rack")


def add_disk(disk: Path, *, dry_run: bool) -> None:
    """Add a block device or an empty directory. Raises SheepError; a retry resumes."""
    with exclusively():
        carry_out(list(disk_steps(disk)), dry_run=dry_run)


def refuse_other_cluster(etcd: str, cluster: str) -> None:
    """Raise UsageError if a daemon of this host would not join this cluster."""
    file = SETTINGS / "sheepfs"
    its_etcd = _setting(file, "SHEEPFS_ETCD") or DEFAULT_ETCD
    its_cluster = _setting(file, "SHEEPFS_CLUSTER") or DEFAULT_CLUSTER
    if (its_etcd, its_cluster) != (etcd, cluster):
        raise UsageError(
            f"by {file}, daemons of this host join cluster {its_cluster} at {its_etcd}, not"
            f" {cluster} at {etcd}: `sheepctl join` first, or name no other cluster"
        )


def disk_steps(disk: Path) -> Iterator[Step]:
    """Yield the steps that add a block device or an empty directory. Raises UsageError."""
    place = _place_for(disk)
    settings = SETTINGS / f"{_PREFIX}{place.name}"
    *use, start = host_plan.storage_steps(disk, place)
    if not all(step.is_done() for step in use):
        host_plan.check_disk(disk, place)
    yield from use
    # The first disk's daemon has the default port, unless one with another name came before it.
    if place != host_plan.DISK or (_enabled() and place.name not in _enabled()):
        yield Step(
            f"its port in {settings}",
            lambda: _give_port(settings),
            lambda: "--listen" in _options(settings),
        )
    yield start


def _place_for(disk: Path) -> Path:
    """Return the data directory for a disk: where it is already, or else the first free one."""
    parent = host_plan.DISK.parent
    listed = host_plan.listed_places(disk)
    for place in sorted(parent.glob("*")):
        if place == disk.absolute() or host_plan.is_used(disk, place) or listed.get(place):
            return place
    places = (parent / f"disk{number}" for number in count(1))
    return next(place for place in places if place not in listed and _is_free(place))


def _is_free(place: Path) -> bool:
    """Return False also for the empty mount point of a disk that is away."""
    if place.is_symlink() or place.is_mount() or any(place.glob("*")):
        return False
    return place.name not in _enabled()


def _enabled() -> set[str]:
    """Return the names of the data directories whose daemons start at boot."""
    links = ENABLED.glob("*.wants/sheepfs-storaged@*.service")
    return {link.stem.partition("@")[2] for link in links}


def _give_port(settings: Path) -> None:
    """Give a new daemon a port of its own, and otherwise put it where the others are."""
    files = (SETTINGS / "sheepfs", *sorted(SETTINGS.glob(f"{_PREFIX}*")))
    # A daemon's own file overrides the host's.
    others = {name: value for file in files for name, value in _options(file).items()}
    used = " ".join(_setting(file, _OPTIONS) for file in files)
    taken = {int(port) for port in re.findall(r":(\d+)\b", used)}
    port = next(port for port in count(FIRST_PORT + 1) if port not in taken and _is_unused(port))
    addresses = {"--listen": "0.0.0.0:", **others}
    new: dict[str, str] = {
        name: f"{addresses[name].rpartition(':')[0]}:{port}"
        for name in ("--listen", "--advertise")
        if name in addresses
    }
    # Disks of one host fail together: in two zones, they could get all copies of a group.
    new |= {name: shlex.quote(others[name]) for name in ("--zone", "--rack") if others.get(name)}
    mine = _options(settings)
    words = [f"{name} {value}" for name, value in new.items() if name not in mine]
    line = f"{' '.join(words)} {_setting(settings, _OPTIONS)}".strip()
    write(settings, with_settings(_read(settings), {_OPTIONS: line}))


def _options(file: Path) -> dict[str, str]:
    """Return the options in a settings file that say where a daemon is. Raises UsageError."""
    try:
        words = shlex.split(_setting(file, _OPTIONS))
    except ValueError as error:
        raise UsageError(f"{file}: cannot read {_OPTIONS}: {error}") from error
    words = [part for word in words for part in word.split("=", 1)]
    return {name: value for name, value in pairwise(words) if name in _PLACING}


def _setting(file: Path, name: str) -> str:
    """Return a value as the services get it; empty if it is not set."""
    return read_file(file).values.get(name, "")


def _read(file: Path) -> str:
    """Return a settings file with its continued lines joined."""
    return file.read_text().replace("\\\n", "") if file.exists() else ""


def _is_unused(port: int) -> bool:
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True

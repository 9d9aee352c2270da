"""The steps that give a host a drive with a storage daemon of its own, or take one away."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, count, pairwise
from pathlib import Path

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.service import DEFAULT_CLUSTER, DEFAULT_ETCD
from sheephost.machine import config_files
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.plan.steps import Step
from sheephost.system import departure, host_plan

FIRST_PORT = 7000
_PREFIX = "sheepfs-storaged-"
_OPTIONS = "STORAGED_OPTIONS"
_PLACING = ("--listen", "--advertise", "--zone", "--rack")


def refuse_other_cluster(machine: Machine, etcd: str, cluster: str) -> None:
    """Raise UsageError if a daemon of this host would not join this cluster."""
    file = machine.settings_file
    its_etcd = _setting(file, "SHEEPFS_ETCD") or DEFAULT_ETCD
    its_cluster = _setting(file, "SHEEPFS_CLUSTER") or DEFAULT_CLUSTER
    if (its_etcd, its_cluster) != (etcd, cluster):
        raise UsageError(
            f"by {file}, daemons of this host join cluster {its_cluster} at {its_etcd}, not"
            f" {cluster} at {etcd}: `sheepctl join` first, or name no other cluster"
        )


def disk_steps(
    machine: Machine, disk: Path, device_class: str = "", preferred: Path | None = None
) -> Iterator[Step]:
    """Yield the steps that add a block device or an empty directory. Raises UsageError.

    `preferred` is the drive's former data directory, where its daemon keeps its port.
    """
    place = place_for(machine, disk, preferred)
    settings = settings_of(machine, place)
    *use, start = host_plan.storage_steps(machine, disk, place)
    if not all(step.is_done() for step in use):
        host_plan.check_disk(machine, disk, place)
    yield from use
    # The first disk's daemon has the default port, unless one with another name came before it.
    has_others = _enabled(machine) or set(settings_files(machine)) - {settings}
    needs_port = place != machine.first_place or (has_others and not is_enabled(machine, place))
    if needs_port and not (place == preferred and _is_default_port_free(machine, place)):
        give_port = partial(_give_port, machine, settings)
        yield Step(f"its port in {settings}", give_port, lambda: "--listen" in _options(settings))
    if device_class:
        yield set_class(machine, place, device_class)
    yield start


def set_class(machine: Machine, place: Path, device_class: str) -> Step:
    """Return the step that gives the daemon of a data directory a class, from its next start."""
    settings = settings_of(machine, place)
    return Step(
        f"its class {device_class} in {settings}",
        lambda: _give_class(machine, settings, device_class),
        lambda: class_of(machine, place) == device_class,
    )


def class_of(machine: Machine, place: Path) -> str:
    """Return the class that `set_class` has given; empty if it has not."""
    found = re.search(r"--class (ssd|hdd)$", _setting(settings_of(machine, place), _OPTIONS))
    return found[1] if found else ""


def repeat_failed_export(machine: Machine) -> None:
    """Let an export that found no working drive try a new one. Else health waits for the timer."""
    unit = "sheepfs-export.service"
    with suppress(TerminalError):
        # One that still runs may hang on the old drive, and does not know the new one.
        listed = machine.run(
            "systemctl", "list-units", "--plain", "--state=failed,activating", unit
        )
        if unit in listed:
            machine.run("systemctl", "restart", "--no-block", unit)


def stop_daemon(machine: Machine, place: Path) -> Step:
    """Return the step that ends the daemon of a data directory for good."""
    unit = f"{host_plan.unit_of(place)}.service"
    disable = partial(machine.run, "systemctl", "disable", "--now", unit)
    return Step(f"stop and disable {unit}", disable, lambda: not departure.services(machine, unit))


def release_place(machine: Machine, place: Path, *, keeps_settings: bool = False) -> Step:
    """Return the step that frees the data directory of a stopped daemon. It erases nothing."""
    what = f"remove {place}, with its mount and its settings"
    return Step(what, lambda: _release(machine, place, keeps_settings))


def _release(machine: Machine, place: Path, keeps_settings: bool) -> None:
    # A pattern, because the unit may not be loaded.
    machine.run("systemctl", "reset-failed", f"{host_plan.unit_of(place)}.service*")
    if not keeps_settings:
        _drop_settings(machine, settings_of(machine, place))
    host_plan.unmount(machine, place)
    host_plan.unlist(machine, place)
    if place.is_symlink():
        place.unlink()
    with suppress(OSError):  # It is gone, or has files that are not a node's.
        place.rmdir()
    sync(place.parent, machine.settings_dir)


def _drop_settings(machine: Machine, settings: Path) -> None:
    """Delete a daemon's settings. The last daemon leaves its zone and address for the next one."""
    placing = " ".join(f"{name} {shlex.quote(value)}" for name, value in _options(settings).items())
    if placing and not _enabled(machine):
        config_files.save(settings, f"{_OPTIONS}={placing}\n")
    else:
        settings.unlink(missing_ok=True)


def settings_of(machine: Machine, place: Path) -> Path:
    """Return the settings file of a data directory's daemon."""
    return machine.settings_dir / f"{_PREFIX}{place.name}"


def listen_address(settings: Path) -> str:
    """Return where a daemon listens by its own settings file; empty if that does not say."""
    return _options(settings).get("--listen", "")


def note_replacement(machine: Machine, place: Path, old: int) -> Step:
    """Return the step that records which node a drive replaces.

    A later `drive replace` can then tell its own unfinished work from a mistyped device.
    """
    settings, line = settings_of(machine, place), f"# This drive replaces node {old}."
    return Step(
        f"note that it replaces node {old}",
        lambda: config_files.add_line(settings, line),
        lambda: line in config_files.read(settings).splitlines(),
    )


def is_enabled(machine: Machine, place: Path) -> bool:
    """Return whether the daemon of a data directory starts when this host boots."""
    return place.name in _enabled(machine)


def settings_files(machine: Machine) -> list[Path]:
    """Return the settings files of this host's storage daemons."""
    return sorted(machine.settings_dir.glob(f"{_PREFIX}*"))


def all_places(machine: Machine) -> list[Path]:
    """Return this host's data directories, including those whose drives are missing."""
    parent = machine.first_place.parent
    named = {parent / name for name in _enabled(machine)}
    listed = (place for place in host_plan.listed_places(machine, parent) if place.parent == parent)
    seen = {*parent.glob("*"), *listed}
    ours = {p for p in seen - named if re.fullmatch(r"disk\d+", p.name) or host_plan.has_node(p)}
    return sorted(named | ours)


def place_of(machine: Machine, node: NodeRecord) -> Path | None:
    """Return the data directory of a node of this host; None if it ran outside of our units."""
    if instance := re.fullmatch(r"sheepfs-storaged@(\w[\w.-]*)\.service", node.unit):
        return machine.first_place.parent / instance[1]
    return next((p for p in all_places(machine) if os.path.realpath(p) == node.directory), None)


def has_drives(machine: Machine) -> bool:
    """Return whether any storage daemon starts when this host boots."""
    return bool(_enabled(machine))


def place_for(machine: Machine, disk: Path, preferred: Path | None = None) -> Path:
    """Return the data directory for a disk: where it is already, or else the first free one.

    `preferred` is tried before the others.
    """
    parent = machine.first_place.parent
    listed = host_plan.listed_places(machine, disk)
    for place in sorted(parent.glob("*")):
        if place == disk.absolute() or host_plan.is_used(machine, disk, place) or listed.get(place):
            return place
    numbered = (parent / f"disk{number}" for number in count(1))
    places = chain([preferred] if preferred else [], numbered)
    return next(place for place in places if place not in listed and _is_free(machine, place))


def _is_free(machine: Machine, place: Path) -> bool:
    """Return False also for the empty mount point of a disk that is away."""
    if place.name in _enabled(machine) or host_plan.is_mounted(machine, place):
        return False
    return not (place.is_symlink() or any(place.glob("*")))


def _enabled(machine: Machine) -> set[str]:
    """Return the names of the data directories whose daemons start at boot."""
    units = machine.enabled_units("sheepfs-storaged@*.service")
    return {unit.removesuffix(".service").partition("@")[2] for unit in units}


def _is_default_port_free(machine: Machine, place: Path) -> bool:
    """Return whether all other daemons of this host have a port in their own settings."""
    others = (place.with_name(name) for name in _enabled(machine) - {place.name})
    return all(listen_address(settings_of(machine, other)) for other in others)


def _give_port(machine: Machine, settings: Path) -> None:
    """Give a new daemon a port of its own, and otherwise put it where the others are."""
    files = (machine.settings_file, *settings_files(machine))
    # A daemon's own file overrides the host's.
    others = {name: value for file in files for name, value in _options(file).items()}
    used = " ".join(_setting(file, _OPTIONS) for file in files)
    taken = {int(port) for port in re.findall(r":(\d+)\b", used)}
    untaken = (port for port in count(FIRST_PORT + 1) if port not in taken)
    port = next(filter(machine.is_port_free, untaken))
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
    config_files.change_settings(settings, {_OPTIONS: line})


def _give_class(machine: Machine, settings: Path, device_class: str) -> None:
    options = _setting(settings, _OPTIONS) or _setting(machine.settings_file, _OPTIONS)
    others = re.sub(r"\s*--class[= ]\s*\S+", "", options)
    line = f"{others} --class {device_class}".strip()
    config_files.change_settings(settings, {_OPTIONS: line})


def _options(file: Path) -> dict[str, str]:
    """Return the options in a settings file that say where a daemon is. Raises UsageError."""
    try:
        words = shlex.split(_setting(file, _OPTIONS))
    except ValueError as error:
        raise UsageError(f"{file}: cannot read {_OPTIONS}: {error}") from error
    words = [part for word in words for part in word.split("=", 1)]
    return {name: value for name, value in pairwise(words) if name in _PLACING}


def _setting(file: Path, name: str) -> str:
    """Return a value as the services get it; empty if it is not set. Raises UsageError."""
    return read_file(file).checked().get(name, "")

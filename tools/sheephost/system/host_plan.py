"""The steps that make this host a member of a cluster."""

from __future__ import annotations

import ipaddress
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.quoting import excerpt, quoted
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.mount.mountpoint import resolve
from sheepfs.runtime.storage_network import address_in
from sheephost.devices import devices, encrypted_drives, luks, node_files
from sheephost.devices.encrypted_drives import LABEL as LABEL
from sheephost.machine import config_files
from sheephost.machine.files import explaining, sync
from sheephost.machine.machine import Machine
from sheephost.plan.steps import Step
from sheephost.system import host_etcd
from sheephost.system.host_etcd import HostEtcd, Ports
from storaged.store import superblock

USER = "sheepfs"
UPKEEP = "sheepfs-upkeep.timer"
EXPORT = "sheepfs-export.timer"
FOLLOW = "sheepfs-follow.service"
LINGER = "sheepfs-linger.service"
_ADD = "To add another: sheepctl drive add"


@dataclass(frozen=True, slots=True)
class HostPlan:
    """The desired setup of a host.

    Attributes:
        hosts: addresses of the hosts that keep the cluster's metadata.
        disk: a block device, which is formatted, or a directory; None: the root disk.
        mount: where disks are shown.
        keeps_data: it has a storage daemon; else it only uses disks.
        replaced: address of a host that is gone for good; this one keeps metadata in its place.
        is_witness: it keeps metadata alone, without a storage daemon or a mount.
        rack: of all its storage daemons; None leaves the setting as it is.
        network: the storage network, in CIDR notation; empty leaves the setting as it is.
        services: the units of optional services to start.
        before_mount: the steps that encrypt the drive.
        before_daemon: more steps, for when the drive is mounted but its daemon does not run yet.
        is_restoring: the cluster may serve nothing until more hosts have joined.
    """

    cluster: str
    hosts: Sequence[str]
    disk: Path | None
    mount: Path
    keeps_data: bool = True
    replaced: str = ""
    ports: Ports = host_etcd.DEFAULT_PORTS
    is_witness: bool = False
    rack: str | None = None
    network: str = ""
    services: Sequence[str] = ()
    before_daemon: Sequence[Step] = ()
    is_restoring: bool = False
    before_mount: Sequence[Step] = ()

    @property
    def etcd(self) -> str:
        """As SHEEPFS_ETCD."""
        return host_etcd.endpoints(self.hosts, self.ports.clients)


def check_host(
    machine: Machine, *, keeps_data: bool = True, needs_etcd: bool = True, runs_etcd: bool = False
) -> None:
    """Raise UsageError if this host lacks something that no step provides."""
    machine.require_root()
    if not machine.runtime_units.is_dir():
        raise UsageError("systemd does not run here. `sheepctl quickstart` works without it")
    etcd = ("etcd", "etcdctl") if needs_etcd else ()
    programs = (*etcd, "sheepfs-storaged") if keeps_data else ()
    missing = machine.missing_programs("systemctl", "sheepfs", *programs)
    units = ["sheepfs-storaged@.service", "sheepfs-mount@.service", UPKEEP, EXPORT]
    missing += [unit for unit in units if not machine.unit_files(unit)]
    if missing:
        raise UsageError(
            f"not installed here: {', '.join(missing)}. Debian has etcd-server and etcd-client; the"
            " packages sheepfs and sheepctl have the rest. After pip, run `sheepctl units`"
        )
    if runs_etcd:
        host_etcd.check_unit(machine)


def check_storage(machine: Machine, disk: Path | None, network: str) -> None:
    """Raise SheepError if this host's first storage daemon could not use a drive or a network."""
    if network:
        address_in(network)
    place = machine.first_place
    if disk is not None and disk.absolute() != place and not is_used(machine, disk, place):
        check_disk(machine, disk, place)


def where_data_goes(machine: Machine, disk: Path | None) -> str:
    """Say where this host's first storage daemon keeps its data."""
    place = machine.first_place
    if disk is not None and machine.is_device(disk):
        return f"This host stores its share of the data on {disk}, mounted at {place}."
    directory = (disk or place).resolve()
    paths = directory, *directory.parents
    top = next(path for path in paths if is_mounted(machine, path) or not path.name)
    said = f"This host stores its share of the data in {directory}"
    if top.name:
        return f"{said}, on the file system at {top}."
    return (
        f"{said}, on the ROOT file system, which it may fill.\nTo move the data to a drive of its"
        f" own later: sheepctl drive replace {place} DEVICE"
    )


def own_address(machine: Machine, hosts: Sequence[str]) -> str | None:
    """Return which of these addresses is this host's."""
    for host in hosts:
        # For a local destination, the source address is the same.
        with suppress(TerminalError):
            if machine.address_towards(host) == host:
                return host
    return None


def metadata_hosts(machine: Machine, texts: Sequence[str]) -> tuple[list[str], str]:
    """Return the addresses that are to run etcd, and this host's. Raises UsageError."""
    hosts = [check_address(text) for text in texts]
    if len(hosts) not in (1, 3, 5) or len(set(hosts)) < len(hosts):
        raise UsageError("name one, three or five different hosts: most of them must be up")
    address = own_address(machine, hosts)
    if address is None:
        raise UsageError(f"none of {', '.join(hosts)} is an address of this host")
    return hosts, address


def check_address(text: str) -> str:
    """Validate and normalize a host's IP address. Raises UsageError."""
    try:
        address = ipaddress.ip_address(text.strip().removeprefix("[").removesuffix("]"))
    except ValueError as error:
        raise UsageError(f"{excerpt(text)} is not an IP address") from error
    if address.is_loopback or address.is_unspecified:
        raise UsageError(f"{text}: other hosts cannot reach this one there")
    return str(address)


def steps(
    machine: Machine,
    plan: HostPlan,
    address: str | None,
    get_identity: Callable[[], object] | None,
    others: Sequence[str],
) -> Iterator[Step]:
    """Yield the steps that carry out a plan.

    Args:
        address: of this host, if it keeps metadata.
        get_identity: writes the host's certificate; None: it has a good one.
        others: hosts that are in the cluster already; empty: this one creates it.
    """
    yield from member_steps(machine, plan, address, get_identity, others)
    yield from service_steps(machine, plan, address)


def member_steps(
    machine: Machine,
    plan: HostPlan,
    address: str | None,
    get_identity: Callable[[], object] | None,
    others: Sequence[str],
) -> Iterator[Step]:
    """Yield the first part of `steps`, after which this host reaches etcd."""
    yield Step(f"user {USER}", partial(_add_user, machine), partial(machine.has_user, USER))
    yield Step(
        "this host's certificate",
        get_identity or partial(share_identity, machine),
        lambda: not get_identity and _is_shared(machine),
    )
    if address is not None:
        etcd = HostEtcd(machine, address, machine.identity_dir, plan.ports)
        start = (lambda: etcd.join(others, plan.replaced)) if others else etcd.begin
        yield Step(f"etcd on {address}", lambda: _start_etcd(machine, etcd, start), etcd.is_running)
        add = partial(host_etcd.add_drop_in, machine)
        is_added = partial(host_etcd.has_drop_in, machine)
        yield Step("etcd's wait for the network at boot", add, is_added)
    settings = _settings(machine, plan)
    change = partial(change_settings, machine, settings)
    yield Step(f"settings in {machine.settings_file}", change, partial(_is_set, machine, settings))


def service_steps(machine: Machine, plan: HostPlan, address: str | None) -> Iterator[Step]:
    """Yield the rest of `steps`, which starts sheepfs's own programs."""
    yield _unit_step(machine, "its daily upkeep", UPKEEP)
    if address is not None or (plan.keeps_data and not plan.is_witness):
        yield _unit_step(machine, "hourly metadata exports", EXPORT)
    if plan.is_witness:
        # On other hosts, the storage daemons start it.
        yield _unit_step(machine, "its wait at shutdown", LINGER)
    else:
        yield from _storage_and_mount(machine, plan)
    for unit in plan.services:
        yield _start_client(machine, plan, f"{unit}, as on other hosts", unit)


def _unit_step(machine: Machine, what: str, unit: str) -> Step:
    """Return the step that starts a unit, now and at each boot."""
    return Step(what, partial(_enable, machine, unit), partial(_is_active, machine, unit))


def _start_client(machine: Machine, plan: HostPlan, what: str, unit: str) -> Step:
    """Return the step for a unit whose start waits until the nodes serve."""
    step = _unit_step(machine, what, unit)
    in_background = partial(machine.run, "systemctl", "enable", "--now", "--no-block", unit)
    return step._replace(do=in_background) if plan.is_restoring else step


def _storage_and_mount(machine: Machine, plan: HostPlan) -> Iterator[Step]:
    if plan.keeps_data:
        *prepare, start = storage_steps(machine, plan.disk, machine.first_place)
        yield from (*plan.before_mount, *prepare, *plan.before_daemon, start)
    # systemd takes a relative path for one below /, and the unit compares it with the real one.
    mount = resolve(str(plan.mount))
    unit = machine.run("systemd-escape", "--template=sheepfs-mount@.service", "--path", mount)
    yield _start_client(machine, plan, f"the mount at {mount}", unit.strip())


def storage_steps(machine: Machine, disk: Path | None, place: Path) -> Iterator[Step]:
    """Yield the steps that put a disk at a data directory; the last one starts its daemon."""
    if disk is not None and disk.absolute() != place:
        use = partial(use_disk, machine, disk, place)
        yield Step(f"{disk} at {place}", use, partial(is_used, machine, disk, place))
    start = partial(_start_daemon, machine, place)
    yield Step("the storage daemon", start, partial(is_running, machine, place))


def unit_of(place: Path) -> str:
    """Return the unit of a data directory's daemon, without `.service`."""
    return f"sheepfs-storaged@{place.name}"


def share_identity(machine: Machine) -> None:
    """Let the storage daemon and etcd read the certificate, and nobody else."""
    machine.set_owner(machine.identity_dir, "root", USER)
    machine.identity_dir.chmod(0o750)
    for file in machine.identity_dir.iterdir():
        machine.set_owner(file, "root", USER)
    (machine.identity_dir / KEY).chmod(0o640)
    sync(*machine.identity_dir.iterdir(), machine.identity_dir)


def has_identity(machine: Machine) -> bool:
    """Return whether all files of this host's identity are there; they are written one by one."""
    return all((machine.identity_dir / file).exists() for file in (KEY, CERTIFICATE, AUTHORITY))


def _is_shared(machine: Machine) -> bool:
    """Return whether `share_identity` got to its last change."""
    key = machine.identity_dir / KEY
    return has_identity(machine) and bool(key.stat().st_mode & stat.S_IRGRP)


def _add_user(machine: Machine) -> None:
    home = machine.first_place.parent
    machine.run("useradd", "--system", "--home-dir", home, "--shell", "/usr/sbin/nologin", USER)


def _start_etcd(machine: Machine, etcd: HostEtcd, start: Callable[[], None]) -> None:
    etcd.refuse_others()
    machine.run("usermod", "--append", "--groups", USER, "etcd")
    start()


def _settings(machine: Machine, plan: HostPlan) -> dict[str, str]:
    return {
        "SHEEPFS_ETCD": plan.etcd,
        "SHEEPFS_CLUSTER": plan.cluster,
        "SHEEPFS_IDENTITY": str(machine.identity_dir),
        **({"SHEEPFS_RACK": plan.rack} if plan.rack else {}),
        **({"SHEEPFS_NETWORK": plan.network} if plan.network else {}),
    }


def _is_set(machine: Machine, settings: Mapping[str, str]) -> bool:
    text = config_files.read(machine.settings_file)
    return text == config_files.with_settings(text, settings)


def change_settings(machine: Machine, settings: Mapping[str, str]) -> None:
    """Change some settings of this host's programs; the rest stays. Raises TerminalError."""
    config_files.change_settings(machine.settings_file, settings)


def is_used(machine: Machine, disk: Path, place: Path) -> bool:
    """Return whether a disk or directory is the one at a data directory."""
    if machine.is_device(disk):
        device = encrypted_drives.own_mapping(machine, disk) or disk
        mounted = machine.mounted_device(place)
        return mounted is not None and mounted == machine.device_number(device)
    return os.path.islink(place) and os.path.realpath(place) == os.path.realpath(disk)


def has_node(directory: Path) -> bool:
    """Return whether a storage daemon has made a directory its own."""
    return os.path.exists(directory / superblock.NAME)


def is_formatted(machine: Machine, disk: Path) -> bool:
    """Return whether a path is a block device that sheepctl has formatted, encrypted or not."""
    if header := header_of(machine, disk):
        return encrypted_drives.is_ours(header) and not encrypted_drives.is_unfinished(header)
    return machine.is_device(disk) and _is_ours(_signatures(machine, disk))


def header_of(machine: Machine, disk: Path) -> luks.Header | None:
    """Return the header of an encrypted block device; else None. Raises SheepError."""
    is_luks = machine.is_device(disk) and encrypted_drives.is_luks(_signatures(machine, disk))
    return luks.read_header(machine, disk) if is_luks else None


def needs_format(machine: Machine, disk: Path) -> bool:
    """Return whether `use_disk` would format a path: it is a block device without a signature."""
    return machine.is_device(disk) and not _signatures(machine, disk)


def is_running(machine: Machine, place: Path) -> bool:
    """Return whether the daemon of a data directory has started, and still runs."""
    return _is_active(machine, unit_of(place))


def is_mounted(machine: Machine, place: Path) -> bool:
    """Return whether a path is a mount point, without touching a drive that may have failed."""
    return place.parent.resolve() / place.name in {mount.path for mount in machine.mounts()}


def unmount(machine: Machine, place: Path) -> None:
    """Unmount whatever is mounted at a path. Raises TerminalError."""
    if is_mounted(machine, place):
        # Lazily, because this host's mount may still have files open for its local reads.
        machine.run("umount", "--lazy", "--no-canonicalize", place.parent.resolve() / place.name)


def unlist(machine: Machine, place: Path) -> None:
    """Remove the lines of a mount point from fstab, and lock its drive. Raises TerminalError."""
    lines = config_files.lines(config_files.read(machine.fstab))
    kept = [line for line in lines if list(map(Path, config_files.fields(line)[1:2])) != [place]]
    for line in set(lines).difference(kept):
        encrypted_drives.detach(machine, config_files.fields(line)[0])
    if kept != lines:
        config_files.save(machine.fstab, "".join(kept))
    machine.run("systemctl", "daemon-reload")


def listed_places(machine: Machine, disk: Path) -> dict[Path, bool]:
    """Return the mount points in fstab, and for each whether it is this disk's."""
    rows = [words for words in config_files.rows(machine.fstab) if len(words) > 1]
    # The name of an encrypted drive's mapping has the UUID of its header.
    disk = encrypted_drives.drive_below(machine, disk)
    uuid = _uuid(machine, disk) if is_formatted(machine, disk) else ""
    return {Path(at): bool(uuid) and uuid in what for what, at, *_ in rows}


def check_disk(machine: Machine, disk: Path, place: Path) -> None:
    """Raise UsageError if a disk or directory cannot be put at a data directory."""
    if not disk.exists():
        raise UsageError(f"there is no {disk}")
    if not machine.is_device(disk):
        _check_directory(machine, disk, place)
        return
    if machine.mounted_device(place.resolve()) is not None:
        raise UsageError(
            f"another drive is mounted at {place}: to use {disk}, umount {quoted(place)} and remove"
            f" its line from {machine.fstab}. {_ADD} {quoted(disk)}"
        )
    if place.exists() and any(place.iterdir()):
        raise UsageError(
            f"{place} has data: this host joined without --drive. To move that data:"
            f" sheepctl drive replace {quoted(place)} {quoted(disk)}. If the host is in no cluster"
            " any more, `sheepctl host reset` erases it"
        )
    _check_unused(machine, disk)
    listed = listed_places(machine, disk)
    if not listed.get(place, True):
        raise UsageError(
            f"{machine.fstab} has another drive at {place}: mount that, or remove its line"
        )
    if elsewhere := [at for at, is_its in listed.items() if is_its and at != place]:
        raise UsageError(
            f"{machine.fstab} has {disk} at {elsewhere[0]}: mount it there, or remove its line"
        )


def _check_unused(machine: Machine, device: Path) -> None:
    signatures = _signatures(machine, device)
    if _is_ours(signatures):
        return
    if header := header_of(machine, device):
        encrypted_drives.refuse_administrators(machine, device, header)
        if encrypted_drives.is_ours(header):
            return
        raise UsageError(
            f"{devices.describe(machine, device)} is encrypted, and may have a node's data. Unlock"
            f" it with `cryptsetup open {quoted(device)} NAME --key-file FILE`, add it to"
            " /etc/crypttab, and name /dev/mapper/NAME instead. Only if nothing on it is needed:"
            f" wipefs --all {quoted(device)}"
        )
    if machine.is_busy(device):
        raise UsageError(
            f"{devices.describe(machine, device)} is in use: it is mounted, or is swap, or is part"
            " of another device. `lsblk -o NAME,SIZE,SERIAL,MOUNTPOINT` lists this host's drives"
        )
    if signatures:
        found = ", ".join(dict.fromkeys(signatures))
        raise UsageError(
            f"{devices.describe(machine, device)} is in use, or was: {found}."
            f" If nothing on it is needed: wipefs --all {quoted(device)}"
        )


def _check_directory(machine: Machine, disk: Path, place: Path) -> None:
    is_empty = disk.is_dir() and {file.name for file in disk.iterdir()} <= {"lost+found"}
    if not (is_empty or has_node(disk)):
        raise UsageError(f"{disk} is neither an empty directory nor a drive")
    if hidden := [top for top in machine.hidden_dirs if disk.resolve().is_relative_to(top)]:
        raise UsageError(
            f"systemd hides {hidden[0]} from storage daemons: take a directory elsewhere, such as"
            " in /srv"
        )
    if place.exists() or place.is_symlink():
        raise UsageError(
            f"{place} is there already: this host has a drive there. {_ADD} {quoted(disk)}"
        )


def use_disk(machine: Machine, disk: Path, place: Path | None = None) -> None:
    """Use a disk, or an empty directory, for this host's data.

    Args:
        place: the data directory; None: that of the first disk.

    Raises:
        UsageError: something is on it, or this host has data elsewhere.
        TerminalError: it cannot be formatted or mounted.
    """
    place, disk = place or machine.first_place, encrypted_drives.drive_below(machine, disk)
    check_disk(machine, disk, place)
    place.parent.mkdir(parents=True, exist_ok=True)
    if not machine.is_device(disk):
        place.symlink_to(disk.resolve())
        return
    if needs_format(machine, disk):
        machine.run("mkfs.ext4", "-q", "-m", "0", "-L", LABEL, disk)
    if header_of(machine, disk):
        source = str(encrypted_drives.attach(machine, disk))
    else:
        source = f"UUID={_uuid(machine, disk)}"
    place.mkdir(exist_ok=True)
    if place not in listed_places(machine, disk):
        line = f"{source} {place} ext4 noatime,nofail 0 2"
        config_files.add_line(machine.fstab, line)
    machine.run("systemctl", "daemon-reload")
    machine.run("mount", place)


def _signatures(machine: Machine, disk: Path) -> list[str]:
    # wipefs lists every signature. blkid reports none for a disk with two, though it has data.
    found = machine.run("wipefs", "--noheadings", "--output", "TYPE,LABEL", disk).split("\n")
    return [" ".join(line.split()) for line in found if line.strip()]


def _is_ours(signatures: Sequence[str]) -> bool:
    return list(signatures) == [f"ext4 {LABEL}"]


def _uuid(machine: Machine, disk: Path) -> str:
    if header := header_of(machine, disk):
        return header.uuid
    return machine.run("blkid", "-s", "UUID", "-o", "value", disk).strip()


def _start_daemon(machine: Machine, place: Path) -> None:
    place.mkdir(parents=True, exist_ok=True)
    machine.set_owner(place, USER, USER)
    if has_node(place):
        # After a reinstall of the host, the user may have another number.
        _give_to_user(machine, place)
    # Without its link or mount point, the daemon would come back as a new, empty node.
    sync(place, place.parent, place.parent.parent)
    _enable(machine, unit_of(place))


def _give_to_user(machine: Machine, place: Path) -> None:
    """Give a node's files the owner of their directory. Other files there keep theirs."""
    with explaining(f"cannot change the owner in {place}"):
        owner, exports = place.stat(), place.resolve() / "metadata"
        for entry in node_files.own_entries(machine, place):
            if not entry.is_relative_to(exports):  # These are root's.
                os.lchown(entry, owner.st_uid, owner.st_gid)


def _enable(machine: Machine, unit: str) -> None:
    try:
        machine.run("systemctl", "enable", "--now", unit)
    except TerminalError as error:
        log = machine.run("journalctl", "--no-pager", "--lines=5", "--output=cat", "--unit", unit)
        raise TerminalError(f"{error}\n{log.strip()}") from error


def _is_active(machine: Machine, unit: str) -> bool:
    return machine.execute(["systemctl", "is-active", "--quiet", unit]).returncode == 0

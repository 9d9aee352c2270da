"""The state of a site as a set of sentences, which two runs that do the same have in common.

They leave out what a repeated run may rightly change or leave behind: ids, key files of abandoned
headers, former data of etcd, join tokens, and a temporary mount of a killed command.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.records import IdentityRecord, NodeRecord, SecurityRecord
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.identity.credentials import TOKEN
from sheepfs.metadata.secret_records import SealRecord
from sheephost.devices import drive_keys, luks
from sheephost.machine import config_files
from sim.procedures.cryptsetup import Header
from sim.procedures.drives import Device
from sim.procedures.faults import plain
from sim.procedures.host import SimMachine
from sim.procedures.site import HostSite
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock

Facts = frozenset[str]


def facts_of(site: HostSite) -> Facts:
    hosts = (f"{each.name()}: {fact}" for each in site.machines for fact in _of_host(each))
    return frozenset(map(plain, [*hosts, *_of_cluster(site)]))


def node_in(directory: Path) -> int | None:
    """Return the node whose superblock is in a directory."""
    with suppress(OSError, SheepError):
        return (found := superblock.read(ReadOnlyDisk(directory))) and found.node
    return None


def _of_host(machine: SimMachine) -> Iterator[str]:
    for directory, _, names in os.walk(machine.root / "etc"):
        if Path(directory) != machine.drive_keys:
            yield from (f"has {directory}/{name}" for name in names if name not in _TABLES)
    for file in machine.fstab, machine.crypttab, *machine.settings_dir.glob("sheepfs*"):
        yield from (f"{file.name} has {' '.join(row)}" for row in config_files.rows(file))
    yield from (f"etcd has {row[0]}" for row in _etcd_state(machine))
    for unit, state in machine.systemd.states().items():
        yield f"{unit} is {state}{', and outdated' * machine.systemd.is_outdated(unit)}"
    for device in machine.drives.devices.values():
        if not device.below:
            yield f"{device.path.name} is {_describe(machine, device)}"
    for place in machine.first_place.parent.glob("*"):
        device = machine.drives.mounted.get(place)
        yield f"{place.name} is on {(device.below or device).path.name if device else 'the root'}"
    if (machine.etcd_data / "member/wal").exists():
        yield "has data of etcd"


_TABLES = "fstab", "crypttab"
"""Whether they exist does not matter, only their lines."""


def _etcd_state(machine: SimMachine) -> list[list[str]]:
    rows = config_files.rows(machine.etcd_settings)
    return [row for row in rows if row[0].startswith(("ETCD_INITIAL_CLUSTER=", "ETCD_NAME="))]


def _describe(machine: SimMachine, device: Device) -> str:
    names = {path.name for path in device.stored.directory.iterdir()} if device.stored else set()
    if names <= {"lost+found"} and not (device.header and device.header.subsystem):
        return "unused"  # An attempt that is undone leaves its empty file system.
    words = ["plain"]
    if header := device.header:
        words = ["encrypted", header.subsystem, "sealed" * _is_sealed(machine.site, header)]
        words.append("with its key file" * (machine.drive_keys / f"{header.uuid}.key").exists())
    words.append("with a node" * (superblock.NAME in names))
    words.append("released" * ("released" in names))
    return ", ".join(filter(None, words))


def _is_sealed(site: HostSite, header: Header) -> bool:
    """Return whether a header has its key sealed with the cluster's current key."""
    found = site.etcd.keys.get(site.keys.seal)
    copies = drive_keys.sealed_copies(luks.Header("", tokens=header.tokens))
    return bool(found) and SealRecord.decode(found.value).key_id in (c.key_id for c in copies)


def _of_cluster(site: HostSite) -> Iterator[str]:
    etcd, keys = site.etcd, site.keys
    for member in etcd.roster:
        yield f"etcd has {member.name or member.address}{' as a learner' * member.is_learner}"
    if etcd.checks_users:
        yield "etcd checks its users"
    for key, found in etcd.keys.items():
        if key.startswith(keys.identities):
            if (name := IdentityRecord.decode(found.value).name) != TOKEN:
                yield f"a certificate is valid for {name}"
        elif key == keys.setting("encryption") and EncryptionRecord.decode(found.value).required:
            yield "encryption is required"
        elif key == keys.setting("security"):
            yield f"the authority's rotation is at {SecurityRecord.decode(found.value).rotation!r}"
        elif key == keys.authority:
            yield "etcd has the authority"
    if (current := site.map()) is None:
        return
    if current.restore:
        yield "the metadata is restored, and not released"
    for node in current.nodes.values():
        if found := etcd.keys.get(keys.place(node.id)):
            place = NodeRecord.decode(found.value)
            state = "active" if node.state is NodeState.RECOVERING else node.state.name.lower()
            yield f"{place.host}: the node on {place.serial[-3:]} is {state}"

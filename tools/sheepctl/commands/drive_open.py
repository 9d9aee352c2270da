"""`sheepctl drive open`: unlock an encrypted drive with the saved cluster key, without etcd."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.cluster_key import read_cluster_key
from sheepctl.output import answer
from sheepctl.terminal import machine_of
from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import quoted
from sheephost.devices import drive_keys, encrypted_drives
from sheephost.system import host_plan


async def drive_open(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    if not machine.is_root():
        raise UsageError("this changes the host: run it as root")
    device = arguments.disk
    if (header := host_plan.header_of(machine, device)) is None:
        raise UsageError(f"{device} is no encrypted drive. `lsblk --fs` lists those as crypto_LUKS")
    if arguments.key:
        drive_keys.offer(machine, [read_cluster_key(arguments.key)])
    mapping, key_file = (
        encrypted_drives.unlock(machine, device, header),
        drive_keys.key_file(machine, header.uuid),
    )
    return answer(
        arguments,
        {"device": str(mapping), "key_file": str(key_file)},
        f"{device} is unlocked, and this host has its key in {key_file}.",
        f"To read it: mount -o ro {quoted(mapping)} DIR",
    )

"""`sheepctl cluster init` and `sheepctl cluster token`: the first host, and how others join."""

from __future__ import annotations

import sys
from argparse import Namespace

from sheepctl.output import answer, say
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.identity.roles import Role
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY
from sheephost.procedures import init
from sheephost.restore.sealing import SAVE_THE_KEY
from sheephost.system import invitations
from sheephost.system.known_cluster import with_current_members

_ADD_A_DRIVE = "add --drive DEVICE, or the new host will store its data on its root file system"


async def cluster_init(arguments: Namespace) -> int:
    options = init.Options(
        hosts=arguments.hosts,
        mount=arguments.mount,
        cluster=arguments.name,
        disk=arguments.disk,
        rack=arguments.rack,
        network=arguments.network or "",
        etcd_port=arguments.etcd_port,
        peer_port=arguments.etcd_peer_port,
        encrypts=arguments.encrypt,
    )
    created = await init.init(machine_of(arguments), Terminal(arguments), options)
    if arguments.dry_run:
        return 0
    print(f"This host has a cluster. Disks are files in {options.mount}")
    print(SAVE_THE_KEY)
    if created.encrypts:
        print(CONFIRM_THE_KEY)
    print("Other hosts join with the line below for a day; `sheepctl cluster token` prints more.")
    print(f"To that line, {'add --drive DEVICE' if created.encrypts else _ADD_A_DRIVE}.")
    print(f"\nsheepctl join {created.token}")
    return 0


async def cluster_token(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    role = Role.MOUNT if arguments.no_storage else Role.NODE
    where = await with_current_members(machine, where_of(arguments))
    token = await invitations.make_token(machine, where.etcd, where.cluster, role)
    if role is Role.NODE and sys.stdout.isatty():
        say(_ADD_A_DRIVE)
    return answer(arguments, {"token": token}, f"sheepctl join {token}")

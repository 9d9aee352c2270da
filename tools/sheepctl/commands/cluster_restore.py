"""`sheepctl cluster restore`: a new etcd on this host, from the metadata on its drives."""

from __future__ import annotations

import re
from argparse import Namespace

import trio

from sheepctl.commands.cluster_key import read_cluster_key
from sheepctl.commands.metadata import read_export
from sheepctl.terminal import Terminal, machine_of
from sheepfs.core.errors import UsageError
from sheepfs.core.metadata_export import Export
from sheephost.procedures import restore
from sheephost.system import host_plan


async def cluster_restore(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    # Before the files are read: without root, they would fail with a less helpful message.
    host_plan.check_host(machine, runs_etcd=True)
    if arguments.key and arguments.without_key:
        raise UsageError("--key and --without-key: choose one")
    options = restore.Options(
        mount=arguments.mount,
        hosts=arguments.hosts,
        drives=arguments.drives,
        key=read_cluster_key(arguments.key) if arguments.key else None,
        without_key=arguments.without_key,
        copy=await _given(arguments.export) if arguments.export else None,
        rack=arguments.rack,
        network=arguments.network,
    )
    await restore.restore(machine, Terminal(arguments), options)
    return 0


async def _given(name: str) -> Export | str:
    """Return what --from names: a file's content, or the id of one of this host's copies."""
    is_id = re.fullmatch("[0-9a-f]{8}", name) and not await trio.Path(name).exists()
    return name if is_id else await read_export(name)

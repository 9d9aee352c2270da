"""`sheepctl host reset`: erase all that sheepfs has set up and stored on this host.

Always holds:
- The command needs no cluster, and changes nothing on other hosts.
- It refuses while programs have disks open here, or in a cluster that is known to use this host.
- Each step finds its work on the host itself, so the command can be run again at any point.
"""

from __future__ import annotations

import os
import shutil
import socket
from argparse import Namespace
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from sheepctl.output import say
from sheepctl.setup import departure, host_disks, host_plan
from sheepctl.setup.drive_content import erase
from sheepctl.setup.host_etcd import HostEtcd
from sheepctl.setup.steps import Step, ask_first, exclusively, perform, run
from sheepfs.api.analysis.hosts import Host
from sheepfs.api.hosts import all_hosts
from sheepfs.api.session import Address, open_session
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.host_settings import read_file
from sheepfs.net.transport import TCP
from sheepfs.service import DEFAULT_CLUSTER, DEFAULT_ETCD, SETTINGS_FILE

STATE = (Path("/var/lib/sheepfs-alerts"), Path("/var/lib/sheepfs-metadata"))
"""The services' own directories: cached receivers of alerts, and exports of the metadata."""
ASK_CLUSTER_S = 20.0


async def host_reset(arguments: Namespace) -> int:
    if os.geteuid() != 0:
        raise UsageError("this changes the host: run it as root")
    if programs := departure.programs_with_disks():
        raise TerminalError(f"programs have disks open here: {programs}. Stop them first")
    membership = _membership_warning(await _cluster_hosts())
    with exclusively():
        places = host_disks.all_places()
        ask_first(arguments, *_losses(places), membership)
        await perform(list(_steps(places)), dry_run=arguments.dry_run)
    if not arguments.dry_run:
        print("This host is reset. It can create or join a cluster, or you can uninstall sheepfs.")
    return 0


async def _cluster_hosts() -> list[Host] | None:
    """Return the hosts of the cluster in this host's settings; None if it does not answer."""
    settings = read_file(SETTINGS_FILE).values
    # Without the setting, this host's storage daemons use the default address.
    default = DEFAULT_ETCD if host_disks.has_drives() else ""
    if not (etcd := settings.get("SHEEPFS_ETCD") or default):
        return []
    with suppress(SheepError), trio.move_on_after(ASK_CLUSTER_S):
        if identity := settings.get("SHEEPFS_IDENTITY"):
            TCP.use_identity(Path(identity))
        where = Address(etcd, settings.get("SHEEPFS_CLUSTER") or DEFAULT_CLUSTER)
        async with open_session(where) as session:
            return await all_hosts(session)
    return None


def _membership_warning(hosts: list[Host] | None) -> str:
    """Say what the cluster loses. Raises TerminalError: VMs run in it, and it uses this host."""
    if hosts is None:
        return "This host cannot reach its cluster, so it may have the only copy of some data."
    name = socket.gethostname()
    own = [h for h in hosts if h.name == name or (h.address and host_plan.own_address([h.address]))]
    if not any(host.nodes or host.keeps_metadata for host in own):
        return ""
    others = [host for host in hosts if host not in own]
    if busy := [host.name for host in others if set(host.disks) - set(host.lost_disks)]:
        raise TerminalError(
            f"the cluster uses this host, and disks are open on {', '.join(busy)}. To take only"
            " this host out, run `sheepctl leave` first. To end the whole cluster, stop its VMs"
        )
    if not others:
        return "This is the cluster's only host: all disks and snapshots will be lost."
    return (
        "The cluster still uses this host, and its data will not be moved. Unless you are ending"
        " the whole cluster, run `sheepctl leave` first."
    )


def _losses(places: list[Path]) -> Iterator[str]:
    yield f"This erases on {socket.gethostname()}, for good:"
    yield from (f"- all data in {place}" for place in places)
    if HostEtcd.is_ours():
        yield "- etcd's data, with the names of all disks and the certificate authority"
    yield "- its certificate, its exports of the metadata and its copy of the alert receivers"


def _steps(places: list[Path]) -> Iterator[Step]:
    yield departure.end_mounts()
    yield departure.end_services()
    yield Step("etcd on this host ends", HostEtcd.end, lambda: not HostEtcd.is_ours())
    for place in places:
        yield Step(f"erase the data in {place}", partial(_erase, place))
        yield host_disks.release_place(place)
    yield Step("delete the files of its services", _forget_services)
    yield departure.forget_cluster()


def _erase(place: Path) -> None:
    """Erase a data directory. A drive that has failed or is missing does not stop the reset."""
    try:
        if place in host_plan.listed_places(place) and not host_plan.is_mounted(place):
            raise TerminalError("its drive is not mounted")
        erase(place)
    except TerminalError as error:
        say(f"{place} is not erased: {error}")


def _forget_services() -> None:
    for directory in STATE:
        if host_plan.is_mounted(directory) or directory.is_symlink():
            say(f"{directory} is kept: it is on other storage, which other hosts may share")
        elif directory.exists():
            shutil.rmtree(directory)
    for file in host_disks.settings_files():
        file.unlink()
    run("systemctl", "reset-failed", "sheepfs-*", "etcd.*")

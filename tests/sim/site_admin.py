"""sheepctl at a site: on the operator's workstation, and in the units of the hosts."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from fakes.machine import FakeOperator
from sheepfs.admin.base.client import open_client
from sheepfs.net.transport import TCP
from sheephost.machine.machine import Machine
from sheephost.procedures.await_locks import await_locks
from sim.enumeration.admin import Admin, _parsed
from sim.hosts import Host, Program, Site
from sim.machine import HOST


class SiteAdmin(Admin):
    """The workstation never fails. Each command uses the network of the program that runs it."""

    def __init__(self, site: Site) -> None:
        Program(site, "admin", "admin")
        super().__init__(site)
        site.after_mounting = self._await_locks

    @contextmanager
    def installed(self) -> Iterator[None]:
        """See Admin."""
        with (
            super().installed(),
            patch.object(TCP, "connect", lambda address: HOST.get().connect(address)),
            patch.object(socket, "gethostname", lambda: HOST.get().host_name),
        ):
            yield

    def etcd(self):
        return self.world.etcd_client(HOST.get())

    def client(self):
        return open_client(_parsed("cluster status"))

    async def pulled_bytes(self, host: Host) -> int:
        """Return how much the daemons of a host have fetched from others since their start."""
        async with self.session() as session:
            statuses = await session.statuses(await session.cluster_map())
        return sum(statuses[drive.node]["pulled_bytes"] for drive in host.drives)

    async def _await_locks(self) -> None:
        # This procedure reads no file of the host.
        machine, where = Machine(Path("/nonexistent")), _parsed("cluster status")
        await await_locks(machine, FakeOperator(), where, Path("/mnt"))

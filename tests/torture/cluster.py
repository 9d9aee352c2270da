"""The processes of a layout, each with the network and the name of its host."""

from __future__ import annotations

from pathlib import Path

from e2e.partition import ADMIN, Hosts, HostsCluster
from sheepctl.quickstart.processes import ManagedProcess
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.roles import Role
from torture.layout import MOST_DRIVES, Layout

NODE_PORTS = range(7000, 7000 + MOST_DRIVES)
"""On each host. All storage traffic has one of them at one end."""
METRICS_PORTS = range(7100, 7100 + MOST_DRIVES)


class LayoutCluster(HostsCluster):
    """`etcd` is the first of its `members`."""

    def __init__(self, directory: Path, layout: Layout) -> None:
        self.layout = layout
        hosts = Hosts([host.name for host in layout.hosts])
        super().__init__(directory, len(layout.nodes), hosts=hosts)

    def _choose_ports(self) -> None:
        for member in self.layout.etcd:
            self.ports |= {member: 2379, f"{member}-peer": 2380}
        for host in self.layout.hosts:
            for node, port, metrics in zip(host.nodes, NODE_PORTS, METRICS_PORTS, strict=False):
                self.ports |= {node: port, f"{node}-metrics": metrics}
        self._describe()

    def _describe(self) -> None:
        super()._describe()
        self.members = [self._member(name) for name in self.layout.etcd]
        self.etcd = self.members[0]
        if self.layout.is_site:
            for node in self.nodes.values():
                # By default, a weight counts whole GiB, so these drives would all be equal.
                node.argv = [*node.argv, f"--weight={self.layout.drives[node.name]}"]

    def _member(self, name: str) -> ManagedProcess:
        def url(listener: str) -> str:
            return f"{'https' if self.secure else 'http'}://{self.address(listener)}"

        client, peer = url(name), url(f"{name}-peer")
        peers = ",".join(f"{member}={url(f'{member}-peer')}" for member in self.layout.etcd)
        argv = [
            *self.enter(name),
            *("etcd", f"--name={name}", f"--data-dir={self.directory / name}"),
            *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            *(f"--initial-cluster={peers}", "--auto-compaction-retention=1", "--logger=zap"),
            *(self._etcd_certificates() if self.secure else ()),
        ]
        return ManagedProcess(name, self.run, argv)

    def make_identity(self) -> None:
        """Create one certificate for all nodes and all members of etcd."""
        authority = Authority.create(self.cluster)
        authority.save(self.directory / "authority")
        addresses = [self.hosts.address(self.host(member)) for member in self.layout.etcd]
        authority.issue(new_id(Role.NODE), "all hosts", self.identity, addresses=addresses)

    def host(self, name: str) -> str:
        """Return the host of a process."""
        process = name.removesuffix("-peer")
        if process == "etcd":
            process = self.layout.etcd[0]
        return ADMIN if process == "sheepctl" else self.layout.host_of(process).name

    def enter(self, name: str) -> list[str]:
        """Also give the process its host's name, which is a node's zone and a lock's owner."""
        rename = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.host(name)]
        return [*super().enter(name), *rename]

    @property
    def etcd_address(self) -> str:
        """All members, for SHEEPFS_ETCD."""
        scheme = "https://" if self.secure else ""
        return ",".join(scheme + self.address(member) for member in self.layout.etcd)

    def start_etcd(self) -> None:
        """Start all members, and wait until they listen."""
        for member in self.members:
            member.start()
        for member in self.members:
            member.wait_ready(lambda name=member.name: self.is_listening(name), 30)

    def start_node(self, number: int, wait: bool = True) -> None:
        """Always wait: ids follow the order of joining, and node1 must be node 1 in the logs."""
        super().start_node(number)

    def processes(self) -> list[ManagedProcess]:
        """All processes of the cluster."""
        return [*super().processes(), *self.members[1:]]

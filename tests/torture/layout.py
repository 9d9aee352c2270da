"""Which processes and drives each host of a cluster under test has: pure."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

SITES = ("three", "five", "two")
"""How many hosts store data. The site of two also has a witness, which only runs etcd."""
MOST_DRIVES = 4
MOST_FILL_PERCENT = 70
HOST_MIB = 800, 1000
"""Range of a host's capacity. A run has to fill and rebuild it, so it is small."""
SMALLEST_DRIVE_MIB = 160
ETCD_DRIVE_MIB = 1024
ETCD_MEMBERS = 3


@dataclass(frozen=True)
class Host:
    """Processes that fail together, by their names.

    Attributes:
        nodes: storage daemon -> the size of its drive in MiB.
    """

    name: str
    nodes: Mapping[str, int] = field(default_factory=dict)
    etcd: str | None = None
    mount: str | None = None

    @property
    def processes(self) -> list[str]:
        """In the order in which they start."""
        return [name for name in (self.etcd, *self.nodes, self.mount) if name]


@dataclass(frozen=True)
class Layout:
    """The hosts of a cluster.

    Attributes:
        name: one of `SITES`, or "separate".
        copies: of each disk.
        fill_percent: how full the drives are, on average, before the first fault.
    """

    name: str
    hosts: Sequence[Host]
    copies: int = 3
    fill_percent: int = 0

    @property
    def is_site(self) -> bool:
        """Whether VMs must go on without any one of the hosts."""
        return self.name in SITES

    @property
    def nodes(self) -> list[str]:
        """All storage daemons."""
        return [node for host in self.hosts for node in host.nodes]

    @property
    def mounts(self) -> list[str]:
        """All mounts."""
        return [host.mount for host in self.hosts if host.mount]

    @property
    def etcd(self) -> list[str]:
        """All members of etcd."""
        return [host.etcd for host in self.hosts if host.etcd]

    @property
    def storage_hosts(self) -> list[Host]:
        """The hosts that have nodes."""
        return [host for host in self.hosts if host.nodes]

    @property
    def drives(self) -> dict[str, int]:
        """Process -> the size in MiB of its drive, for those whose drive can lose power."""
        nodes = {node: size for host in self.hosts for node, size in host.nodes.items()}
        return nodes | dict.fromkeys(self.etcd if self.is_site else (), ETCD_DRIVE_MIB)

    def host_of(self, process: str) -> Host:
        """Return where a process runs."""
        return next(host for host in self.hosts if process in host.processes)

    def __str__(self) -> str:
        drives = ("+".join(map(str, host.nodes.values())) for host in self.storage_hosts)
        return f"{self.name} hosts with drives of {', '.join(drives)} MiB"


SEPARATE = Layout(
    "separate",
    (
        Host("etcd", etcd="etcd"),
        *(Host(name, {name: 4096}) for name in ("node1", "node2", "node3")),
        Host("client1", mount="mount"),
        Host("client2", mount="mount2"),
    ),
)
"""Each process has a host of its own. It is the cheapest cluster, and has room to spare."""


def site(drives_mib: Sequence[Sequence[int]], fill_percent: int = 0) -> Layout:
    """Return a site with a host for each list of drives. The first three hosts run etcd."""
    names = (f"node{number}" for number in itertools.count(1))
    hosts = [
        Host(
            f"host{number}",
            {next(names): size for size in sizes},
            etcd=f"etcd{number}" if number <= ETCD_MEMBERS else None,
            mount=f"mount{number}" if number > 1 else "mount",
        )
        for number, sizes in enumerate(drives_mib, 1)
    ]
    if len(hosts) == 2:
        return Layout("two", (*hosts, Host("witness", etcd="etcd3")), 2, fill_percent)
    return Layout({3: "three", 5: "five"}[len(hosts)], tuple(hosts), 3, fill_percent)


def draw(seed: int, name: str | None = None, fill_percent: int | None = None) -> Layout:
    """Return the layout of a seed, which chooses whatever is not given."""
    if name == SEPARATE.name:
        return SEPARATE
    rng = Random(f"{seed} layout")
    drawn_name, drawn_fill = rng.choice(SITES), rng.choice([45, 55, *[MOST_FILL_PERCENT] * 2])
    count = {"two": 2, "three": 3, "five": 5}[name or drawn_name]
    drives = [_draw_drives(rng) for _ in range(count)]
    return site(drives, drawn_fill if fill_percent is None else fill_percent)


def _draw_drives(rng: Random) -> list[int]:
    """Split a host's capacity at random."""
    count = rng.randint(1, MOST_DRIVES)
    spare = rng.randint(*HOST_MIB) - count * SMALLEST_DRIVE_MIB
    cuts = [0, *sorted(rng.sample(range(spare), count - 1)), spare]
    return [SMALLEST_DRIVE_MIB + end - start for start, end in itertools.pairwise(cuts)]

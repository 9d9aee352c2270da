"""Turns views of the cluster into page content. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from console.outlook import Backups, ClusterState, Disks, Hosts, LastBackups
from console.target_views import Backup
from sheepfs.admin.backup.targets.targets import Target
from sheepfs.admin.base.codes import ADVICE, WARNING
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.base.session import Answers
from sheepfs.admin.disks.ancestry import Branch, forest, of_vdi
from sheepfs.admin.nodes.host_states import Host
from sheepfs.admin.nodes.hosts import what_needs
from sheepfs.admin.nodes.node_groups import holding, nowhere_to_go, removal_problem
from sheepfs.admin.nodes.nodes import without_now
from sheepfs.admin.nodes.recovery import Recovery, node_recoveries, whole_recovery
from sheepfs.core.clustermap import ClusterMap, endpoint
from sheepfs.core.errors import UsageError
from sheepfs.core.records import VdiRecord
from sheepfs.runtime.units import parse_count

if TYPE_CHECKING:
    from sheepfs.metadata.snapshot_records import Snapshot

SENTENCES = {
    "ok": "All is well.",
    "degraded": "Disks work, but the cluster needs attention.",
    "down": "Disks have stopped working, or are about to.",
}
PAGE = 100
"""Disks or backups on one page."""


def headline(
    verdict: str, backups: Backups | None, findings: Sequence[Finding] = ()
) -> tuple[str, str]:
    """Return the verdict that colours the overview, and its first sentence."""
    if verdict != "ok":
        return verdict, SENTENCES[verdict]
    if backups and backups.problems:
        return "degraded", "Disks work, but backups need attention."
    if any(each.severity == WARNING for each in findings):
        return "degraded", SENTENCES["degraded"]
    if backups and backups.awaited:
        some = "one has" if backups.awaited == 1 else f"{backups.awaited} have"
        return "degraded", f"Disks work, but {some} no backup yet."
    if backups is None or backups.lacking != 0:
        # No warning, since the site may back these disks up with other tools.
        return "ok", "All disks work."
    return "ok", SENTENCES["ok"]


def finding_groups(findings: Sequence[Finding]) -> dict[str, list[Finding]]:
    """Return the findings by their headings, in the same order. Causes have no heading."""
    groups: dict[str, list[Finding]] = {}
    for each in findings:
        groups.setdefault(_heading(each), []).append(each)
    return groups


def _heading(finding: Finding) -> str:
    if finding.muted_until:
        return "Muted"
    if finding.severity == ADVICE:
        return "Advice"
    if finding.severity == WARNING:
        return "Warnings"
    return "Consequences" if finding.follows else ""


class Load(NamedTuple):
    """Rates per second; `latency_s` is the mean of all requests."""

    reads: float = 0.0
    writes: float = 0.0
    read_bytes: float = 0.0
    written_bytes: float = 0.0
    latency_s: float = 0.0

    @property
    def requests(self) -> float:
        """Reads and writes."""
        return self.reads + self.writes


def load_of(row: Mapping[str, Any]) -> Load:
    """Return the load in a row of `sheepctl top`."""
    read, write = row["read"], row["write"]
    requests = read["per_s"] + write["per_s"]
    waited = read["per_s"] * read["mean_s"] + write["per_s"] * write["mean_s"]
    return Load(
        read["per_s"],
        write["per_s"],
        read["bytes_per_s"],
        write["bytes_per_s"],
        waited / requests if requests else 0.0,
    )


def loads(traffic: Mapping[str, Any] | None) -> dict[int, Load]:
    """Return the load of each disk, by id; empty: it is not known."""
    return {row["vdi"]: load_of(row) for row in traffic["vdis"]} if traffic else {}


def whole_load(each: Sequence[Load]) -> Load:
    """Add up loads."""
    requests = sum(load.requests for load in each)
    waited = sum(load.requests * load.latency_s for load in each)
    return Load(
        sum(load.reads for load in each),
        sum(load.writes for load in each),
        sum(load.read_bytes for load in each),
        sum(load.written_bytes for load in each),
        waited / requests if requests else 0.0,
    )


def recovery_of(state: ClusterState) -> Recovery | None:
    """Return the progress of recovery; None if there is nothing to recover."""
    return whole_recovery(node_recoveries({row["node"]: row for row in state.nodes}))


def page_number(query: Mapping[str, str]) -> int:
    """Return the page of a list that a URL asks for; the first if it names none."""
    with suppress(UsageError):
        return parse_count(query.get("page", "1"))
    return 1


def host_of(holder: str | None) -> str:
    """Return the host in a holder's name, `host:pid:mountpoint`."""
    return (holder or "").partition(":")[0]


# -- disks ------------------------------------------------------------------------------------


class Folder(NamedTuple):
    """A folder, with all below it."""

    name: str
    path: str
    disks: int
    allocated: int


class DiskListing(NamedTuple):
    """One page of the list of disks.

    Attributes:
        found: how many there are in all; `disks` has those of this page.
        parents: (name, path) of the folders above, the outermost first.
    """

    folders: Sequence[Folder]
    disks: Sequence[Mapping[str, Any]]
    found: int
    page: int
    pages: int
    parents: Sequence[tuple[str, str]]


def listing(disks: Disks, folder: str, search: str, page: int) -> DiskListing:
    """Return a folder's content or, for a search, the disks below it that match all words."""
    prefix = f"{folder}/" if folder else ""
    below = [vdi for vdi in disks.vdis if vdi["name"].startswith(prefix)]
    words = search.casefold().split()
    if words:
        here = [vdi for vdi in below if _has(vdi, words)]
        folders: list[Folder] = []
    else:
        here = [vdi for vdi in below if "/" not in vdi["name"][len(prefix) :]]
        folders = _folders(below, prefix)
    pages = max(1, -(-len(here) // PAGE))
    page = min(max(page, 1), pages)
    parts = folder.split("/") if folder else []
    parents = [(name, "/".join(parts[: depth + 1])) for depth, name in enumerate(parts)]
    return DiskListing(
        folders, here[(page - 1) * PAGE : page * PAGE], len(here), page, pages, parents
    )


def _has(vdi: Mapping[str, Any], words: Sequence[str]) -> bool:
    text = f"{vdi['name']} {host_of(vdi['held_by'])}".casefold()
    return all(word in text for word in words)


def _folders(below: Sequence[Mapping[str, Any]], prefix: str) -> list[Folder]:
    found: dict[str, Folder] = {}
    for vdi in below:
        name, slash, _ = vdi["name"][len(prefix) :].partition("/")
        if slash:
            old = found.get(name, Folder(name, prefix + name, 0, 0))
            found[name] = old._replace(
                disks=old.disks + 1, allocated=old.allocated + vdi["allocated"]
            )
    return list(found.values())


def snapshots_of(disks: Disks, vdi: int) -> list[Snapshot]:
    """Return the snapshots of a disk, the newest first."""
    found = [snapshot for snapshot in disks.snapshots if snapshot.record.vdi == vdi]
    return sorted(found, key=lambda snapshot: (-snapshot.record.created, -snapshot.record.id))


def snapshot_counts(disks: Disks) -> Counter[int]:
    """Return how many snapshots each disk has."""
    return Counter(snapshot.record.vdi for snapshot in disks.snapshots)


class Relative(NamedTuple):
    """A disk or snapshot in a family tree, and its number of branches from the trunk."""

    branch: Branch
    depth: int


def family(disks: Disks, vdi: int) -> list[Relative]:
    """Return a disk's family tree: snapshots in a line, with clones branching off."""
    fields = VdiRecord.__dataclass_fields__
    origin = next((one["family"] for one in disks.vdis if one["id"] == vdi), 0)
    records = [
        (one["name"], VdiRecord(**{k: v for k, v in one.items() if k in fields}), 0)
        for one in disks.vdis
        if one["family"] == origin
    ]
    snapshots = [one for one in disks.snapshots if one.record.family == origin]
    found: list[Relative] = []
    for tree in of_vdi(forest(records, snapshots), vdi):
        found += _line(tree, 0)
    return found


def _line(branch: Branch | None, depth: int) -> Iterator[Relative]:
    """Follow one disk through its snapshots; their clones go one level deeper."""
    while branch is not None:
        yield Relative(branch, depth)
        own = [child for child in branch.children if child.vdi == branch.vdi]
        for child in branch.children:
            if not own or child is not own[-1]:
                yield from _line(child, depth + 1)
        branch = own[-1] if own else None


# -- backups ----------------------------------------------------------------------------------


class TargetUse(NamedTuple):
    """What a target has of the disks that exist.

    Attributes:
        disks: how many have a good backup there.
        newest: the time of the latest; 0: none.
        failed: the disks whose last backup failed.
    """

    target: Target
    disks: int
    newest: float
    failed: Sequence[Mapping[str, Any]]


def target_uses(targets: Sequence[Target], disks: Disks, last: LastBackups) -> list[TargetUse]:
    """Sum up the last backups by target."""
    pairs = [(vdi, backup) for vdi in disks.vdis for backup in last.get(vdi["id"], ())]
    uses = []
    for target in targets:
        here = [(vdi, backup) for vdi, backup in pairs if backup.target == target.name]
        times = [backup.created for _, backup in here if backup.point]
        failed = [vdi for vdi, backup in here if backup.error]
        uses.append(TargetUse(target, len(times), max(times, default=0.0), failed))
    return uses


class BackupListing(NamedTuple):
    """One page of the `found` backups."""

    backups: Sequence[Backup]
    found: int
    page: int
    pages: int


def backup_listing(
    backups: Sequence[Backup], names: Mapping[str, str], search: str, page: int
) -> BackupListing:
    """Return the backups that match all words of a search.

    Args:
        names: today's names by `Backup.disk`, so that a renamed disk's backups are found too.
    """
    for word in search.casefold().split():
        backups = [
            one
            for one in backups
            if word in f"{one.name} {names.get(one.disk, '')} {one.tag}".casefold()
        ]
    pages = max(1, -(-len(backups) // PAGE))
    page = min(max(page, 1), pages)
    return BackupListing(backups[(page - 1) * PAGE : page * PAGE], len(backups), page, pages)


# -- hosts ------------------------------------------------------------------------------------


class HostRow(NamedTuple):
    """A host, and its nodes as `sheepctl node list` has them."""

    host: Host
    nodes: Sequence[Mapping[str, Any]]


def zones(state: ClusterState, hosts: Hosts) -> dict[str, list[HostRow]]:
    """Return the hosts by zone; those without a node have none, and come last."""
    rows = {row["node"]: row for row in state.nodes}
    found: dict[str, list[HostRow]] = {}
    for host in hosts.hosts:
        nodes = [rows[node] for node in host.nodes if node in rows]
        zone = nodes[0]["zone"] if nodes else ""
        found.setdefault(zone, []).append(HostRow(host, nodes))
    # Grouping by zone is pointless if each host is its own zone.
    if all(len(rows) == 1 for zone, rows in found.items() if zone):
        found = {"": [row for _, rows in sorted(found.items(), key=_last) for row in rows]}
    return dict(sorted(found.items(), key=_last))


class NodeCare(NamedTuple):
    """How close a node is to being removable.

    Attributes:
        groups: that are on it.
        stuck: why it cannot be emptied; empty: it can.
        held_by: why it cannot be removed now; empty: it can.
    """

    row: Mapping[str, Any]
    is_draining: bool
    groups: int
    stuck: str
    held_by: str


class HostCare(NamedTuple):
    """What is safe to do with a host now.

    Attributes:
        problems: what would stop working without it.
        single: groups that would have one copy until it is back.
    """

    host: Host
    problems: Sequence[str]
    single: int
    nodes: Sequence[NodeCare]


def host_care(
    state: ClusterState, hosts: Hosts, cluster_map: ClusterMap, statuses: Answers, address: str
) -> HostCare | None:
    """Return a host's status, by address or name; None if it is unknown."""
    host = next((host for host in hosts.hosts if address in (host.address, host.name)), None)
    if host is None:
        return None
    here = [node for node in host.nodes if node in cluster_map.nodes]
    after = without_now(cluster_map, statuses, here)
    rows = {row["node"]: row for row in state.nodes}
    nodes = [
        NodeCare(
            rows[node],
            node in hosts.draining,
            holding(cluster_map, node).total,
            nowhere_to_go(cluster_map, [node]),
            removal_problem(cluster_map, node),
        )
        for node in here
        if node in rows
    ]
    return HostCare(host, what_needs(host, after, hosts.members, statuses), after.single, nodes)


def _last(item: tuple[str, Any]) -> tuple[bool, str]:
    return not item[0], item[0]


def address_of(node: Mapping[str, Any]) -> str:
    """Return where a node is, for people."""
    return endpoint(node["address"])

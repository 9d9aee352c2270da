"""Each node's drive: where it is, and how it is doing. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.node_status import NOT_ASKED, NodeReport, Statuses, answering
from sheepfs.core.pausing_nodes import find_pausing
from sheepfs.core.quoting import quoted
from sheepfs.core.records import NodeRecord, NodeWish
from sheepfs.core.security_records import PLAIN

MANY_UNREADABLE = 16
"""Unreadable blocks before a disk is reported; a bad sector or two are just repaired."""
FAILED, MAINTENANCE, DOWN, HANGING, FAILING = "failed", "maintenance", "down", "hanging", "failing"
SICK, PAUSING, WORN, DRAINING, OK = "sick", "pausing", "worn", "draining", "ok"
WORN_PERCENT = 90
"""Of an SSD's rated life. The rest leaves time to replace drives that were bought together."""


@dataclass(frozen=True, slots=True)
class Drive:
    """A node's drive, as the node found it at its last start. Unknown texts are empty.

    Attributes:
        state: `ok`, `draining`, `worn`, `pausing`, `sick`, `failing`, `hanging`, `down`,
            `maintenance` or `failed`.
        unit: the systemd unit that runs the node.
        device: the kernel's name, which may change at a boot; `serial` does not.
        failure: the error with which the drive has failed.
        total: bytes, as is `free`; None if the node does not answer.
        wear_percent: how much of its rated life an SSD has used; None if SMART does not tell.
        smart_problems: why SMART finds it failing.
        system_total, system_free: bytes of its host's file system below etcd; None if unknown.
        encrypted: whether it is on dm-crypt; None if its node runs an older version.
    """

    node: int
    state: str
    host: str
    directory: str
    mount_point: str
    unit: str
    device: str
    model: str
    serial: str
    device_class: str
    failure: str
    total: int | None
    free: int | None
    wear_percent: int | None = None
    smart_problems: tuple[str, ...] = ()
    system_total: int | None = None
    system_free: int | None = None
    encrypted: bool | None = None

    @property
    def label(self) -> str:
        """What somebody needs to find the drive: `/dev/sdb on host2 (MODEL, serial X, at DIR)`."""
        details = self.model, self.serial and f"serial {self.serial}"
        known = ", ".join(filter(None, (*details, self.directory and f"at {self.directory}")))
        name = f"{self.device or 'the drive'} on {self.host}"
        return f"{name} ({known})" if known else name

    @property
    def remedy(self) -> str:
        """How to replace the drive; empty unless it has failed, is failing or is worn."""
        if self.state not in (FAILED, FAILING, WORN):
            return ""
        remedy = (
            f"replace {self.label}: put in a new drive, and run"
            f" `sheepctl drive replace {self.node} DEVICE` on {self.host}"
        )
        if self.state == FAILED and self.encrypted:
            remedy += ". If only its cable was loose, reboot that host"
        elif self.state == FAILED and self.unit and self.mount_point == self.directory != "":
            # The mount of a drive that has vanished stays dead when the drive returns.
            place = quoted(self.mount_point)
            remedy += (
                f". If only its cable was loose: umount --lazy {place}; mount {place} &&"
                f" systemctl start {quoted(self.unit)}"
            )
        return remedy


def removal_command(node: int, drive: Drive | None) -> str:
    """Say how to remove a node. `node remove` alone would leave its unit and its mount behind."""
    if drive and drive.unit:
        return f"`sheepctl drive remove {node}` on {drive.host}"
    return f"sheepctl node remove {node}"


def replacement_command(node: int, drive: Drive | None) -> str:
    """Say how to replace a node's drive. Without a unit, the operator starts the new node."""
    if drive and drive.unit:
        return f"`sheepctl drive replace {node} DEVICE` on {drive.host}"
    return f"sheepctl node drain {node}"


def drives_of(
    cluster_map: ClusterMap,
    statuses: Statuses,
    places: Iterable[NodeRecord],
    wishes: Iterable[NodeWish],
) -> dict[int, Drive]:
    """Return the drives of the map's nodes, by node."""
    place_of, wish_of = {place.id: place for place in places}, {wish.id: wish for wish in wishes}
    # A new node may answer at the address of the node that it replaces.
    answers = {n: report for n, report in answering(statuses).items() if report.node in (n, None)}
    waits = (report.given_up_in_s for report in answers.values())
    given_up = {node for each in waits for node, left_s in each.items() if not left_s}
    pausing = {each.node for each in find_pausing(cluster_map, answers) if each.is_outlier}
    drives = {}
    for n, node in sorted(cluster_map.nodes.items()):
        place, wish = place_of.get(n, NodeRecord(n, "")), wish_of.get(n, NodeWish(n))
        report = answers.get(n, NOT_ASKED)
        failure = "" if report.answers else wish.drive_failure(node.incarnation)
        state = FAILED if failure else _state(node, report, is_sick=bool(cluster_map.sickness(n)))
        if state == DOWN and wish.may_be_down_s(node.incarnation) and n not in given_up:
            state = MAINTENANCE
        elif state in (OK, WORN) and n in pausing:
            state = PAUSING
        drives[n] = Drive(
            node=n,
            state=state,
            host=report.host or place.host or node.zone,
            directory=place.directory,
            mount_point=place.mount_point,
            unit=place.unit,
            device=place.device,
            model=place.model,
            serial=place.serial,
            device_class=node.device_class,
            failure=failure,
            total=report.total if report.answers else None,
            free=report.free if report.answers else None,
            wear_percent=report.wear_percent,
            smart_problems=tuple(report.smart_problems),
            system_total=report.system_total,
            system_free=report.system_free,
            encrypted=place.encryption != PLAIN if place.encryption else None,
        )
    return drives


def _state(node: Node, report: NodeReport, *, is_sick: bool) -> str:
    if report.disk_hangs_s:
        return HANGING
    if report.answers and is_sick:
        return SICK
    if not report.answers or node.state is NodeState.DOWN:
        return DOWN
    if report.unreadable_blocks >= MANY_UNREADABLE or report.smart_problems:
        return FAILING
    if node.state is NodeState.DRAINING:
        return DRAINING
    return WORN if (report.wear_percent or 0) >= WORN_PERCENT else OK

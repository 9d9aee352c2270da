"""Cluster health: one verdict with reasons, from the map and the nodes' status. Pure."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sheepfs.api.analysis.classes import class_advice, class_reasons
from sheepfs.api.analysis.clocks import clock_advice, clock_reasons
from sheepfs.api.analysis.cold_health import ColdSettings, cold_health
from sheepfs.api.analysis.drives import (
    FAILED,
    HANGING,
    MAINTENANCE,
    MANY_UNREADABLE,
    SICK,
    Drive,
    removal_command,
    replacement_command,
)
from sheepfs.api.analysis.exports import export_reasons
from sheepfs.api.analysis.late_scrubs import scrub_reasons
from sheepfs.api.analysis.loss_assessment import waiting_groups
from sheepfs.api.analysis.lost_mounts import LostMount
from sheepfs.api.analysis.placement import placement_advice
from sheepfs.api.analysis.readiness import unserved_reasons
from sheepfs.api.analysis.recovery import node_recoveries, sentence, whole_recovery
from sheepfs.api.analysis.restore_health import etcd_refusals, hold_lines, restore_stops
from sheepfs.api.analysis.shortages import etcd_alarms, etcd_shortages, node_shortages
from sheepfs.api.analysis.zones import zone_advice, zone_reasons
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.outage import awaited, will_resume
from sheepfs.core.pools import (
    ANY,
    DEVICE_CLASSES,
    class_of_pool,
    copies_in,
    describe_pool,
    make_pool,
)
from sheepfs.core.room import (
    FULL,
    NEARLY_FULL,
    Room,
    can_relieve,
    hot_rooms,
    portions,
    room_of,
    rooms_of_class,
    together,
    writable,
)
from sheepfs.metadata.etcd_identity import RUNBOOK, EtcdMember
from sheepfs.units import format_duration

NO_ANSWER = "no answer"
"""Part of the error text for a node that timed out instead of refusing the connection."""
AUTHORITY_ENDS_SOON_S = 180 * 86400.0
"""Warn this long before an authority expires."""
Statuses = Mapping[int, Mapping[str, Any] | str]
"""Node -> its STATUS, or why it gave none."""


@dataclass(frozen=True, slots=True)
class PoolHealth:
    """Placement groups of one pool, counted."""

    copies: int
    groups: int
    whole: int
    """As many sync members as copies are asked for (or as there are nodes)."""
    degraded: int
    """Fewer, but writes go on."""
    stopped: int
    """Too few for writes."""
    joining: int
    """Groups in which a member is resyncing."""
    writable: int
    """Bytes that can still be written to VDIs in this pool."""
    device_class: str = ANY
    """The class that its disks have chosen."""

    @property
    def name(self) -> str:
        """The pool as people read it: `3 copies on ssd`."""
        chosen = "" if self.device_class == ANY else self.device_class
        return describe_pool(make_pool(self.copies, chosen))


@dataclass(frozen=True, slots=True)
class ClassSpace:
    """The drives of one device class that answer. Bytes count all copies."""

    device_class: str
    drives: int
    total_bytes: int
    free_bytes: int


@dataclass(frozen=True, slots=True)
class Health:
    """The verdict: `ok`, `degraded` (working, but less safe) or `down` (some I/O stops)."""

    verdict: str
    reasons: tuple[str, ...]
    pools: tuple[PoolHealth, ...]
    corrupt_blocks: int
    repaired_blocks: int
    restored_objects: int
    suspects: int
    stalled: tuple[str, ...]
    total_bytes: int
    free_bytes: int
    advice: tuple[str, ...] = ()
    """What to do about absent nodes, unfinished operations, and a single zone."""
    hot_class: str = "any"
    """The device class of the disks that have chosen none."""
    hot_free_bytes: int = 0
    """The part of `free_bytes` that replicated data can use."""
    activity: tuple[str, ...] = ()
    """Work in the background that makes no data less safe."""
    classes: tuple[ClassSpace, ...] = ()


def pool_health(cluster_map: ClusterMap, copies: int, rooms: Mapping[int, Room]) -> PoolHealth:
    """Count one pool's placement groups; members that vanished all at once are still in `sync`."""
    groups = cluster_map.pools[copies]
    wanted = min(copies_in(copies), len(cluster_map.nodes))
    down = {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
    up = [sum(node not in down for node in group.sync) for group in groups]
    stopped = sum(count < cluster_map.needed(copies) for count in up)
    whole = sum(count >= wanted for count in up)
    return PoolHealth(
        copies_in(copies),
        len(groups),
        whole,
        len(groups) - whole - stopped,
        stopped,
        sum(bool(group.joining) for group in groups),
        writable(cluster_map, copies, rooms),
        class_of_pool(copies) or ANY,
    )


def assess(
    cluster_map: ClusterMap,
    statuses: Statuses,
    members: Sequence[EtcdMember] = (),
    cold_settings: ColdSettings | None = None,
    drives: Mapping[int, Drive] | None = None,
    lost_mounts: Sequence[LostMount] = (),
) -> Health:
    """Return the verdict; the most urgent reasons come first.

    Args:
        members: the known etcd members.
        cold_settings: without them, cold pools go by their ids, and no policy is checked.
        drives: by node; without them, it is not known why a node is down.
    """
    by_node = {n: status for n, status in statuses.items() if not isinstance(status, str)}
    rooms = {n: room for n, room in portions(by_node).items() if room.total}
    pools = tuple(pool_health(cluster_map, n, rooms) for n in sorted(cluster_map.used_pools))
    answers = [status for status in statuses.values() if not isinstance(status, str)]
    stalled = tuple(sorted({str(item) for a in answers for item in a.get("stalled") or ()}))
    cold = cold_health(cluster_map, by_node, cold_settings or ColdSettings())
    down = restore_stops(cluster_map, by_node)
    down += _what_stops(cluster_map, pools, bool(answers)) + cold.down
    down += unserved_reasons(cluster_map, by_node)
    reasons = etcd_refusals(statuses) + [mount.reason for mount in lost_mounts]
    reasons += [*etcd_alarms(members), *(f"a volume waits: {item}" for item in stalled)]
    is_whole = not down and all(pool.whole == pool.groups for pool in pools)
    reasons += _all_node_reasons(cluster_map, statuses, drives or {}, is_whole)
    reasons += sorted({str(line) for a in answers for line in a.get("complaints") or ()})
    reasons += _metadata_reasons(members) + etcd_shortages(members)
    reasons += [line for n in sorted(by_node) for line in node_shortages(n, by_node[n])]
    reasons += _room_reasons(cluster_map, {n: room_of(by_node[n]) for n in rooms})
    for pool in pools:
        reasons += _pool_reasons(pool, len(cluster_map.nodes), is_whole)
    held, hold_advice = hold_lines(cluster_map)
    reasons += cold.reasons + held
    recovery = whole_recovery(node_recoveries(statuses))
    if recovery is not None and (recovery.waits or not is_whole):
        reasons.append(sentence(recovery))
    reasons += zone_reasons(cluster_map) + class_reasons(cluster_map)
    reasons += clock_reasons(statuses) + _certificate_reasons(answers)
    reasons += _authority_reasons(answers) + export_reasons(answers)
    reasons += _damage_reasons(answers) + scrub_reasons(by_node)
    advice = [*(mount.remedy for mount in lost_mounts), *hold_advice, *cold.advice]
    advice += _metadata_advice(members)
    return Health(
        "down" if down else "degraded" if reasons else "ok",
        (*down, *reasons),
        pools,
        *(_sum(answers, "corrupt_blocks"), _sum(answers, "repaired_blocks")),
        *(_sum(answers, "restored_objects"), _sum(answers, "suspects")),
        (*stalled, *(f"the open disks of {m.path} on {m.host}" for m in lost_mounts)),
        *together(rooms.values()),
        (*advice, *_all_advice(cluster_map, statuses, answers, drives or {})),
        cluster_map.hot_class or "any",
        sum(room.free for room in hot_rooms(cluster_map, rooms).values()),
        _rebalancing(pools) if is_whole else (),
        _class_spaces(cluster_map, rooms),
    )


def _class_spaces(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> tuple[ClassSpace, ...]:
    return tuple(
        ClassSpace(name, len(own), *together(own.values()))
        for name in DEVICE_CLASSES
        if (own := rooms_of_class(cluster_map, name, rooms))
    )


def _rebalancing(pools: Sequence[PoolHealth]) -> tuple[str, ...]:
    if not (moving := sum(pool.joining for pool in pools)):
        return ()
    return (f"rebalancing: {moving} groups are moving, and keep all their copies meanwhile",)


def _all_node_reasons(
    cluster_map: ClusterMap, statuses: Statuses, drives: Mapping[int, Drive], is_whole: bool
) -> list[str]:
    """`is_whole`: every group has all its copies, so a node that resyncs is only rebalancing."""
    expected_s = _expected_s([s for s in statuses.values() if not isinstance(s, str)])
    reasons = []
    for node in cluster_map.nodes.values():
        status = statuses.get(node.id, "not asked")
        if is_whole and node.state is NodeState.RECOVERING:
            node = replace(node, state=NodeState.ACTIVE)
        reasons += (
            _explained_absence(node, drives.get(node.id), expected_s)
            or _sick_reasons(cluster_map, node, status)
            or _node_reasons(node, status, expected_s)
        )
    return reasons


def _explained_absence(
    node: Node, drive: Drive | None, expected_s: Mapping[int, float]
) -> list[str]:
    down = f"node {node.id} at {node.address} is down"
    if drive and drive.state == FAILED:
        return [f"{down} because its drive has failed: {drive.label}"]
    if drive and drive.state == MAINTENANCE:
        left_s = expected_s.get(node.id)
        back = f"; it is expected back within {format_duration(left_s)}" if left_s else ""
        return [f"{down} for the maintenance of {drive.host}{back}"]
    return []


def _damage_reasons(answers: list[Mapping[str, Any]]) -> list[str]:
    reasons = []
    # Older daemons report only the two counters.
    older = [a for a in answers if "unrepaired_blocks" not in a]
    unrepaired = max(0, _sum(older, "corrupt_blocks") - _sum(older, "repaired_blocks"))
    if unrepaired := unrepaired + _sum(answers, "unrepaired_blocks"):
        reasons.append(f"{unrepaired} corrupt blocks were found and not repaired yet")
    unrepairable = sum(int((a.get("scrub") or {}).get("unrepairable") or 0) for a in answers)
    if unrepairable:
        reasons.append(
            f"{unrepairable} damaged or differing replicas cannot be repaired:"
            " sheepctl scrub status"
        )
    return reasons


def _all_advice(
    cluster_map: ClusterMap,
    statuses: Statuses,
    answers: list[Mapping[str, Any]],
    drives: Mapping[int, Drive],
) -> tuple[str, ...]:
    lines = []
    for node in cluster_map.nodes.values():
        status, drive = statuses.get(node.id, ""), drives.get(node.id)
        if drive and drive.state == MAINTENANCE:
            continue
        # If a failed node's address answers, the new drive is there already.
        if drive and drive.remedy and (drive.state != FAILED or isinstance(status, str)):
            lines.append(drive.remedy)
        elif sickness(cluster_map, node, status):
            lines.append(
                f"check the drive and the network of node {node.id}; it returns by itself once it"
                f" passes its probes. To replace it: {replacement_command(node.id, drive)}"
            )
        else:
            lines.append(_advice(node, status, drive))
        if drive and drive.state in (HANGING, SICK):
            lines.append(f"node {node.id} uses {drive.label}")
    if any(room.total and room.used > NEARLY_FULL for room in map(room_of, answers)):
        lines.append(
            "a deleted disk or snapshot keeps its space while it is in the trash: see"
            " `sheepctl trash list`, and free the space with `sheepctl trash purge ID`"
        )
    if answers and waiting_groups(cluster_map):
        lines.append(
            "if the nodes that groups wait for are gone for good: sheepctl cluster recover"
        )
    if any(
        a.get("unrepaired_blocks") or (a.get("scrub") or {}).get("unrepairable") for a in answers
    ):
        lines.append("see which disks and snapshots are damaged: sheepctl cluster damage")
    lines += class_advice(cluster_map) + placement_advice(cluster_map) + clock_advice(statuses)
    return tuple(filter(None, (*lines, _rotation_advice(answers), zone_advice(cluster_map))))


def sickness(cluster_map: ClusterMap, node: Node, status: Mapping[str, Any] | str) -> str:
    """Return why a node counts as sick; empty if it does not, or if it has worse trouble now."""
    is_worse = NO_ANSWER not in status if isinstance(status, str) else status.get("disk_hangs_s")
    return "" if is_worse else cluster_map.sickness(node.id)


def _sick_reasons(
    cluster_map: ClusterMap, node: Node, status: Mapping[str, Any] | str
) -> list[str]:
    if not (reason := sickness(cluster_map, node, status)):
        return []
    pools = {
        copies_in(copies)
        for copies, groups in cluster_map.used_pools.items()
        if any(node.id in group.members for group in groups)
    }
    if node.state is NodeState.DOWN:
        consequence = "is taken out"
    elif pools == {1}:
        consequence = "is taken out, except for disks of one copy"
    else:
        consequence = "is sick, and stays in only because writes would stop without it"
    return [f"node {node.id} at {node.address} {consequence}: {reason}"]


def held_until(node: Node) -> float:
    """Return until when a flapping node is held out; 0: it may rejoin at any time."""
    return (
        node.held_until if node.state is NodeState.DOWN and node.held_until > time.time() else 0.0
    )


def _sum(answers: list[Mapping[str, Any]], key: str) -> int:
    return sum(int(answer.get(key) or 0) for answer in answers)


def _what_stops(
    cluster_map: ClusterMap, pools: tuple[PoolHealth, ...], is_answered: bool
) -> list[str]:
    stopped = [
        f"{pool.stopped} of {pool.groups} groups of the pool of {pool.name}"
        " take no writes: too few of their nodes are up"
        for pool in pools
        if pool.stopped
    ]
    if not cluster_map.nodes:
        return ["no storage daemon has joined yet: start sheepfs-storaged DATA_DIR", *stopped]
    if not is_answered:
        return ["no storage daemon answers: are they running, can they be reached?", *stopped]
    return stopped + _waiting_reasons(cluster_map)


def _waiting_reasons(cluster_map: ClusterMap) -> list[str]:
    """Say for whom groups wait after an outage, and how to go on without those nodes."""
    if not (groups := waiting_groups(cluster_map)):
        return []
    nodes = sorted({node for group in groups for node in awaited(cluster_map, *group)})
    named = ", ".join(
        f"{n} ({'down' if cluster_map.nodes[n].state is NodeState.DOWN else 'behind'})"
        for n in nodes
    )
    remedy = "If that is gone for good: sheepctl cluster recover --accept-loss"
    if all(will_resume(cluster_map, *group) for group in groups):
        remedy = "Other nodes have that data too, and take over after the peer wait"
    return [f"{len(groups)} groups serve nothing, and wait for the data of node {named}. {remedy}"]


def _pool_reasons(pool: PoolHealth, nodes: int, is_whole: bool) -> list[str]:
    of_all = f"of {pool.groups} groups of the pool of {pool.name}"
    reasons = []
    if pool.degraded:
        reasons.append(f"{pool.degraded} {of_all} have fewer good copies than they should")
    if pool.joining and not is_whole:
        reasons.append(f"{pool.joining} {of_all} are resyncing")
    if nodes and pool.copies > nodes:
        reasons.append(
            f"{pool.copies} copies are asked for, but there are {nodes} nodes: add nodes, or use"
            " fewer (sheepctl vdi copies; for new disks, sheepctl cluster copies)"
        )
    return reasons


def _metadata_reasons(members: Sequence[EtcdMember]) -> list[str]:
    """Warn if the next host failure could cost etcd its quorum."""
    away = [member.name for member in members if member.is_asked and not member.answers]
    if away:
        return [
            f"etcd on {', '.join(away)} does not answer; {len(members) - len(away)} of"
            f" {len(members)} members are left, and it needs {len(members) // 2 + 1}"
        ]
    if len(members) == 2:
        return [
            "etcd has 2 members, and stops if either fails: to add a third, let a host join with"
            " --replaces and the address of the member that left. If that host is still there, run"
            " `sheepctl metadata rejoin` on it"
        ]
    return []


def _metadata_advice(members: Sequence[EtcdMember]) -> list[str]:
    return [
        f"if {member.name} is up, `journalctl -u etcd` there says why its etcd is not, such as a"
        " full file system. If etcd's data there is lost or damaged, run there: sheepctl metadata"
        f" rejoin (see {RUNBOOK})"
        for member in members
        if member.is_asked and not member.answers
    ]


def _certificate_reasons(answers: list[Mapping[str, Any]]) -> list[str]:
    """Name the certificates that expire soon: their hosts would be locked out."""
    ending = {whose: until for a in answers for whose, until in a.get("certificates", {}).items()}
    return [
        f"the certificate of the {whose} expires on"
        f" {time.strftime('%Y-%m-%d', time.localtime(until))}: `sheepctl identity renew` there"
        " says why it does not renew itself"
        for whose, until in sorted(ending.items())
    ]


def _authority_reasons(answers: list[Mapping[str, Any]]) -> list[str]:
    """Warn if the authority expires soon: all authentication would fail."""
    ends = min((float(a.get("authority_until") or "inf") for a in answers), default=math.inf)
    if ends > time.time() + AUTHORITY_ENDS_SOON_S:
        return []
    return [
        "the authority that signs all certificates expires on"
        f" {time.strftime('%Y-%m-%d', time.localtime(ends))}, and the cluster then stops working:"
        " `sheepctl identity rotate --begin` replaces it"
    ]


def _rotation_advice(answers: list[Mapping[str, Any]]) -> str:
    if not any(answer.get("rotation") for answer in answers):
        return ""
    return (
        "the certificate authority is being replaced: `sheepctl identity rotate` lists the hosts"
        " that it waits for"
    )


def _expected_s(answers: list[Mapping[str, Any]]) -> dict[int, float]:
    """Return the seconds until each down node is given up, unless it already is."""
    left = [item for answer in answers for item in (answer.get("given_up_in_s") or {}).items()]
    return {int(node): left_s for node, left_s in left if left_s}


def _node_reasons(
    node: Node, status: Mapping[str, Any] | str, expected_s: Mapping[int, float]
) -> list[str]:
    if node.state is NodeState.DOWN:
        down = f"node {node.id} at {node.address} is down"
        if not isinstance(status, str) and status.get("disk_hangs_s"):
            down += f": its drive hangs, for {status['disk_hangs_s']:.0f} s now"
        elif isinstance(status, str) and NO_ANSWER in status:
            # A reachable host without a daemon refuses the connection at once.
            down += ", and silent: it hangs, or it cannot be reached"
        if held_until(node):
            down += (
                f", and held out for a while, because it failed and came back {node.returns} times"
            )
        elif node.id in expected_s:
            down += f"; it is expected back within {format_duration(expected_s[node.id])}"
        return [down]
    if isinstance(status, str):
        return [f"node {node.id} at {node.address} does not answer: {status}"]
    reasons = [] if node.state is NodeState.ACTIVE else [f"node {node.id} is {node.state}"]
    if status.get("behind"):
        reasons.append(
            f"node {node.id} is behind: its data directory has lost writes that it had"
            " acknowledged, so its copies count only once they are resynced"
        )
    if count := int(status.get("diverged") or 0):
        reasons.append(
            f"histories diverged: the cluster went on without {count} objects of node {node.id},"
            " which keeps them in quarantine: sheepctl cluster check"
        )
    if (count := int(status.get("unreadable_blocks") or 0)) >= MANY_UNREADABLE:
        reasons.append(
            f"the drive of node {node.id} could not read blocks {count} times since its daemon"
            " started: replace it"
        )
    if problem := (status.get("conversion") or {}).get("problem"):
        reasons.append(f"node {node.id} cannot convert its object files: {problem}")
    return reasons


def _advice(node: Node, status: Mapping[str, Any] | str, drive: Drive | None) -> str:
    """Return advice for an absent node; empty if it is up or will return by itself."""
    if held_until(node) or not (node.state is NodeState.DOWN or isinstance(status, str)):
        return ""
    remove = removal_command(node.id, drive)
    if not isinstance(status, str):
        if int(status.get("node", node.id)) > node.id:
            return f"a new node has the address of node {node.id}: {remove}"
        hangs = status.get("disk_hangs_s")
        return f"look at the drive of node {node.id}: it does not answer" if hangs else ""
    # A host that is off gives no answer, or on the same subnet the same error as an ended daemon.
    dead = (
        f". If {drive.host} is dead for good: sheepctl host remove {drive.host}"
        if drive and drive.unit
        else ""
    )
    if NO_ANSWER in status:
        return f"see whether the host of node {node.id} runs, and can be reached{dead}"
    return (
        f"start node {node.id} again; its log tells why it ended. If it will never come back:"
        f" {remove}{dead}"
    )


def _room_reasons(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> list[str]:
    """Name the nodes that are full, and the consequences."""
    reasons = []
    for n, room in sorted(rooms.items()):
        if room.used <= NEARLY_FULL:
            continue
        what = "full, writes that need room on it fail" if room.used > FULL else "nearly full"
        then = (
            "groups move to nodes that have room"
            if can_relieve(cluster_map, n, rooms)
            else "no other node has room for what is on it: add drives, or delete something"
        )
        reasons.append(f"node {n} is {what} ({room.free * 100 // room.total} % free); {then}")
    return reasons

"""Small clusters for the checks of health. Unless a test says otherwise, all is well."""

import json
from dataclasses import replace

from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.drive_states import drives_of
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.features import FEATURES
from sheepfs.core.node_status import NodeReport
from sheepfs.core.records import NodeRecord
from sheepfs.metadata.etcd_identity import EtcdMember

NOW = 1_800_000_000.0


def cluster(zones="abc", racks="", down=(), sync=(1, 2, 3), joining=(), third=None, **fields):
    """Return a map with a node for each letter of `zones`. `third`: other fields of node 3."""
    nodes = {}
    for n, zone in enumerate(zones, 1):
        state = NodeState.DOWN if n in down else NodeState.ACTIVE
        node = Node(n, state, f"10.0.0.{n}:7000", n, zone, 1.0, rack=racks[n - 1 : n])
        nodes[n] = replace(node, up_since=NOW, features=FEATURES, features_of=n)
    if third:
        nodes[3] = replace(nodes[3], **third)
    pools = {3: (PlacementGroup(7, sync, joining),) * 4}
    return replace(ClusterMap(7, "ab" * 16, nodes, pools), **fields)


def members(**third):
    """Return three members of etcd."""
    found = [EtcdMember(f"host{n}", (f"10.0.0.{n}",), True) for n in (1, 2, 3)]
    return [*found[:2], found[2]._replace(**third)]


def facts(found=None, *, says=None, all_say=None, silent=None, drive=None, **more):
    """Return facts whose reports have passed through JSON.

    Args:
        says, all_say: fields of the report of node 3, and of all nodes.
        silent: the nodes that do not answer; by default those that are down.
        drive: the state of node 3's drive.
    """
    found = found or cluster()
    reports = {}
    for n, node in found.nodes.items():
        report = NodeReport(node=n, host=f"host{n}", address=node.address, total=100, free=60)
        report = replace(report, **(all_say or {}) | (says if says and n == 3 else {}))
        is_silent = node.state is NodeState.DOWN if silent is None else n in silent
        sent = "refused" if is_silent else json.loads(json.dumps(report.encode()))
        reports[n] = NodeReport.decode(sent)
    places = [NodeRecord(n, "", host=f"host{n}", unit="unit") for n in found.nodes]
    drives = drives_of(found, reports, places, ())
    if drive:
        drives[3] = replace(drives[3], state=drive)
    return Facts(found, reports, drives=drives, now=NOW, **more)

"""`sheepctl cluster recover`: continue without nodes that will never come back."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict

from sheepctl.output import answer, print_table
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.admin.base.text import moment
from sheepfs.admin.nodes.loss_assessment import Assessment, Survivor, waiting_groups
from sheepfs.admin.repair.losses import assess_loss
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.recovery.hold import unheard
from sheepfs.runtime.service import go_first_without_memory
from sheepfs.runtime.units import format_size
from sheephost.procedures import give_up_nodes


async def cluster_recover(arguments: Namespace) -> int:
    go_first_without_memory()  # It takes a kilobyte for each object.
    machine, where = machine_of(arguments), where_of(arguments)
    async with machine.open_client(where) as client:
        cluster_map, losses = await assess_loss(client)
    if not (waiting_groups(cluster_map) or losses.stripes):
        verdict = "no group waits for nodes that are down: nothing to give up"
        if nodes := ", ".join(map(str, unheard(cluster_map))):
            verdict = (
                "no group waits for nodes that are down. But the metadata was recovered, and node"
                f" {nodes} may have the only current copies: bring those drives back if you can"
            )
        hint = "For data that is lost already, see sheepctl cluster damage"
        return answer(arguments, {**asdict(losses), "done": False}, verdict, hint)
    if not arguments.json:
        _print(cluster_map, losses)
    if not arguments.accept_loss:
        answer(
            arguments,
            {**asdict(losses), "done": False},
            "",
            "Start these nodes again with their data if you can: then nothing is lost.",
            "If they will never come back: sheepctl cluster recover --accept-loss",
        )
        return 1
    operator = Terminal(arguments, is_quiet=True)
    await give_up_nodes.give_up_nodes(machine, operator, where, cluster_map, losses)
    lost = " ".join(map(str, _down(cluster_map, losses)))
    return answer(
        arguments,
        {**asdict(losses), "done": True},
        f"{_counted(losses)} go on. sheepctl cluster damage lists what is lost or may be old",
        *["Lost cold data is listed once the nodes have counted their shards."]
        * bool(losses.stripes),
        *(_about_lost_nodes(lost) if lost else []),
    )


def _about_lost_nodes(nodes: str) -> list[str]:
    return [
        "If a lost node returns, sheepctl cluster check offers its data back.",
        f"Remove the lost nodes once you are sure that they will not: sheepctl node remove {nodes}",
    ]


def _down(cluster_map: ClusterMap, losses: Assessment) -> list[int]:
    return [n for n in losses.waits_for if cluster_map.nodes[n].state is NodeState.DOWN]


def _counted(losses: Assessment) -> str:
    groups, stripes = f"{len(losses.survivors)} groups", f"{len(losses.stripes)} stripes"
    if not losses.stripes:
        return groups
    return f"{groups} and {stripes}" if losses.survivors else stripes


def _print(cluster_map: ClusterMap, losses: Assessment) -> None:
    any_behind = len(_down(cluster_map, losses)) < len(losses.waits_for)
    print(f"{_counted(losses)} wait for nodes that are down{' or behind' * any_behind}:")
    for node_id in losses.waits_for:
        node = cluster_map.nodes[node_id]
        state = f"down since {moment(node.down_since)}" if node.down_since else str(node.state)
        if node.state is not NodeState.DOWN:
            state = "behind: its data directory has lost writes that it had acknowledged"
        print(f"  node {node_id} at {node.address}, {state}")
    print()
    rows = []
    by_node: dict[tuple[tuple[int, ...], int], list[Survivor]] = {}
    for survivor in losses.survivors:
        by_node.setdefault((survivor.waits_for, survivor.node), []).append(survivor)
    for (waited, node_id), some in sorted(by_node.items()):
        objects = sum(s.objects for s in some)
        rows.append((len(some), ", ".join(map(str, waited)), f"node {node_id}", objects))
    if rows:
        print_table((">GROUPS", "WAIT FOR NODES", "WOULD GO ON WITH", ">OBJECTS THERE"), rows)
        print()
    if losses.unreadable:
        print(
            f"Parts of the maps of {', '.join(losses.unreadable)} were lost before: what those"
            " parts would lose is unknown."
        )
    if not losses.damage:
        print("No disk and no snapshot has anything there.")
        return
    print_table(
        ("DISK OR SNAPSHOT", ">LOST", ">MAY BE OLD", "ITS MAP"),
        (
            (
                f"snapshot {losses.names[what]}" if what in losses.names else what,
                _amount(damage.lost, is_known=not damage.unknown),
                _amount(damage.old, is_known=what not in losses.unreadable),
                _map_state(damage.maps_lost, damage.maps_old, what in losses.unreadable),
            )
            for what, damage in sorted(losses.damage.items())
        ),
    )
    print(
        "\nLost: reads and writes there fail with an I/O error; restore it from a backup."
        "\nMay be old: reads return the data from when the remaining node was last in sync."
    )
    if any(damage.maps_old for damage in losses.damage.values()):
        print(
            "An old map makes all that it covers doubtful: data that was written later reads as"
            " older data or as zeros, without an error."
        )
    if losses.stripes:
        print("Of lost cold data, blocks stay readable if the shard that has them is left.")


def _amount(objects: int, *, is_known: bool) -> str:
    size = format_size(objects * OBJECT_SIZE)
    if is_known:
        return size
    return f"at least {size}" if objects else "unknown"


def _map_state(lost: int, old: int, is_unreadable: bool = False) -> str:
    states = ["partly unreadable"] if is_unreadable else []
    if lost:
        states.append(f"LOST in {lost} parts of 2 TiB, with all data there")
    if old:
        states.append(f"may be old in {old} parts of 2 TiB")
    return ", ".join(states) or "good"

"""Removing nodes from the cluster, from any host. Their drives stay as they are."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.nodes import empty, known_nodes, remove, settled_shard_problem
from sheephost.drives.node_work import forget_nodes, node_subject
from sheephost.drives.stopped_drive import proof_if_stopped
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.guard import approve, execute, recording
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import Work, record_on


class Removal(NamedTuple):
    """The nodes without repeats. `is_done` is False after a dry run."""

    nodes: list[int]
    is_done: bool


async def remove_nodes(
    machine: Machine,
    operator: Operator,
    where: Where,
    ids: Sequence[int],
    *,
    drains: bool = False,
    announces: bool = True,
) -> Removal:
    """Remove nodes for good. Raises SheepError.

    Args:
        drains: first move their data to other nodes.
        announces: tell the operator of each node that is removed, since the next one may fail.
    """
    async with machine.open_session(where) as session:
        is_done = not operator.is_dry_run
        if is_done and await _end_finished_removals(machine, session, ids):
            return Removal(list(dict.fromkeys(ids)), is_done)
        nodes, _ = await known_nodes(session, ids)
        planner = partial(_plan, machine, operator, session, nodes, drains, announces)
        (plan,) = await approve(operator, planner)
        takes_long = drains or any(isinstance(step.do, Proof) for step in plan.steps)
        async with AsyncExitStack() as records:
            # One for each node, because a later run can name only those that are left.
            for node in nodes if takes_long else ():
                words = [node, "--drain"] if drains else [node]
                await records.enter_async_context(
                    recording(machine, operator, session, "node remove", words, node_subject(node))
                )
            await execute(operator, plan)
            if is_done:
                await forget_nodes(session, nodes)
    return Removal(nodes, is_done)


async def _end_finished_removals(machine: Machine, session: Session, nodes: Sequence[int]) -> bool:
    """End the records of earlier runs that were interrupted after they had removed a node.

    Returns whether nothing else is left to do.
    """
    members, left = (await session.cluster_map()).nodes, set(nodes)
    for node in nodes:
        work = Work(session, record_on(machine.name(), "node remove", subject=node_subject(node)))
        if node not in members and await work.holder():
            await work.end()
            left.discard(node)
    return not left


async def _plan(
    machine: Machine,
    operator: Operator,
    session: Session,
    ids: Sequence[int],
    drains: bool,
    announces: bool,
) -> Plan:
    nodes, found = await known_nodes(session, ids)

    async def give_up(node: int) -> None:
        await remove(session, node, accept_loss=operator.accepts_loss)
        if announces:
            operator.tell(f"node {node} is removed")

    steps = [Step(f"remove node {node}", partial(give_up, node)) for node in nodes]
    if drains:
        steps.insert(0, Step("move the data to other nodes", partial(empty, session, found, nodes)))
    view = await ClusterView.of_map(session, found)
    if proof := await proof_if_stopped(machine, view, nodes, "remove"):
        steps.insert(0, proof.step)
    plan = replace(await view.plan_removal(nodes, drains=drains), steps=steps)
    if not found.cold or plan.refusals or plan.last_copies or operator.accepts_loss:
        return plan
    # Only the nodes know of missing shards. A drain waits until its shards are handed over.
    drained = view.up(nodes) if drains else []
    problems = [await settled_shard_problem(session, n) for n in nodes if n not in drained]
    return replace(plan, refusals=list(filter(None, problems)))

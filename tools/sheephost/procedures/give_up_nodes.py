"""`sheepctl cluster recover --accept-loss`: go on without the data that only lost nodes have."""

from __future__ import annotations

from sheepfs.admin.base.session import Where
from sheepfs.admin.nodes.loss_assessment import Assessment
from sheepfs.admin.repair.losses import accept_loss
from sheepfs.core.clustermap import ClusterMap
from sheephost.machine.machine import Machine
from sheephost.plan.guard import execute, get_consent
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step


async def give_up_nodes(
    machine: Machine, operator: Operator, where: Where, cluster_map: ClusterMap, losses: Assessment
) -> Plan:
    """Give up what `assess_loss` has returned, and the operator has seen. Raises SheepError."""

    async def give_up() -> None:
        # `accept_loss` itself refuses an assessment that has become outdated.
        async with machine.open_client(where) as client:
            await accept_loss(client, cluster_map, losses)

    plan = Plan(
        [Step("go on without the lost nodes", give_up)],
        last_copies=[f"data on nodes {', '.join(map(str, losses.waits_for))}"],
    )
    get_consent(operator, plan, otherwise="nothing was given up")
    await execute(operator, plan)
    return plan

"""`sheepctl metadata rejoin` and `recover`: repairing etcd after members are lost."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.core.restore import STATUS
from sheephost.plan.plan import Plan
from sheephost.procedures import etcd_members
from sheephost.system.host_etcd import hosts_in

_NEXT = f"Next, on this host: {STATUS}"
_AFTER_RECOVERY = (
    "Give etcd its other members back:",
    "- on each host that still runs: sheepctl metadata rejoin",
    "- for hosts that are gone: see docs/operation/runbooks/dead-host.md",
)


async def metadata_rejoin(arguments: Namespace) -> int:
    where = where_of(arguments)
    plan, has_member = await etcd_members.rejoin(machine_of(arguments), Terminal(arguments), where)
    if not has_member:
        return _report(arguments, plan, "This host's nodes have joined.")
    return _report(arguments, plan, "This host's member of etcd works, and agrees with the others.")


async def metadata_recover(arguments: Namespace) -> int:
    machine, where = machine_of(arguments), where_of(arguments)
    plan = await etcd_members.recover(machine, Terminal(arguments), where, arguments.lost)
    advice = _AFTER_RECOVERY if len(hosts_in(where)) > 1 else ()
    return _report(arguments, plan, "etcd works, with this host as its only member.", *advice)


def _report(arguments: Namespace, plan: Plan, *lines: str) -> int:
    content = {"changed": bool(plan.steps) and not arguments.dry_run, **plan.content()}
    if arguments.dry_run:
        return answer(arguments, content)
    return answer(arguments, content, *lines, _NEXT)

"""`sheepctl leave`: this host leaves its cluster for good.

Always holds:
- Nothing is changed before it is known that the others can do without this host.
- Its data is moved before its storage daemon stops. Its certificate is revoked last, so the command
  can resume after a failure.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import redirect_stdout
from functools import partial

import trio

from sheepctl.output import answer, say
from sheepctl.setup.departure import (
    end_mounts,
    end_services,
    forget_cluster,
    left_data,
    programs_with_disks,
)
from sheepctl.setup.enrollment import give_up_certificate, host_name, is_init_begun
from sheepctl.setup.host_etcd import HostEtcd
from sheepctl.setup.host_plan import IDENTITY, own_address
from sheepctl.setup.known_cluster import with_current_members
from sheepctl.setup.steps import Step, carry_out
from sheepfs.api.analysis.decommission import objections
from sheepfs.api.analysis.hosts import Host, is_at
from sheepfs.api.disks import trash_items
from sheepfs.api.hosts import all_hosts
from sheepfs.api.nodes import empty, remove
from sheepfs.api.session import Session, open_session
from sheepfs.api.text import quoted
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.identity.files import KEY
from sheepfs.metadata.etcd import DeniedError


async def leave(arguments: Namespace) -> int:
    if os.geteuid() != 0:
        raise UsageError("this changes the host: run it as root")
    if not (is_init_begun() or (IDENTITY / KEY).exists()):
        raise UsageError(
            "`sheepctl join` did not bring this host into a cluster, or it has left. For daemons"
            " that you set up by hand, see `sheepctl node remove --help`"
        )
    if programs := programs_with_disks():
        raise TerminalError(
            f"this host cannot leave yet: programs have disks open here, {programs}. Move these"
            " virtual machines to another host, or stop them"
        )
    # If there is data, the cluster may be in use even though init did not finish.
    if is_init_begun() and not left_data():
        say("`sheepctl cluster init` did not finish here: undoing its changes")
        return await _carry_out(arguments, _local_steps())
    if await _is_revoked(arguments):
        say("this host's certificate is revoked: only local cleanup is left")
        return await _carry_out(arguments, _local_steps())
    async with open_session(await with_current_members(arguments)) as session:
        return await _carry_out(arguments, list(await _steps(session)))


async def _is_revoked(arguments: Namespace) -> bool:
    """Return whether this host is revoked, by an earlier attempt or from another host."""
    try:
        async with open_session(arguments):
            return False
    except DeniedError:
        return True


def _local_steps() -> list[Step]:
    """Return the steps that involve no other host."""
    end_etcd = Step("etcd on this host ends", HostEtcd.end, lambda: not HostEtcd.is_ours())
    return [end_mounts(), end_services(), end_etcd, forget_cluster()]


async def _carry_out(arguments: Namespace, steps: Sequence[Step]) -> int:
    # In a thread, as some steps ask the cluster and wait for it.
    with redirect_stdout(sys.stderr if arguments.json else sys.stdout):
        await trio.to_thread.run_sync(partial(carry_out, steps, dry_run=arguments.dry_run))
    content = {"left": not arguments.dry_run, "steps": [step.what for step in steps]}
    if arguments.dry_run:
        return answer(arguments, content)
    return answer(
        arguments,
        content,
        "This host is in no cluster now. It can join this or another cluster.",
        *(f"Its old data is still in {quoted(directory)}." for directory in left_data()),
        "To erase what is left and unmount its drives: sheepctl host reset",
    )


async def _steps(session: Session) -> Iterable[Step]:
    """Return the steps for leaving. Raises TerminalError: others need this host."""
    hosts = await all_hosts(session)
    found = await session.cluster_map()
    members = await session.store.members()
    me = _this_one(hosts)
    if hosts == [me] and await _is_empty(session):
        say("the cluster has no other host, and no disk: it ends with this one")
        return _local_steps()
    reasons = objections(me, hosts, found, await session.statuses(found), members)
    if reasons:
        raise TerminalError(
            f"this host cannot leave yet: {'; '.join(reasons)}. To end the whole cluster instead,"
            " and erase its disks, run `sheepctl host reset` on each host"
        )
    others = [member.hosts[0] for member in members if member.answers and not is_at(member, me)]
    return _in_order(session, me, found, others)


async def _is_empty(session: Session) -> bool:
    """Return whether a cluster has neither disks nor snapshots, nor anything in the trash."""
    catalog = session.catalog
    return not (
        await catalog.vdis.all() or await catalog.snapshots.all() or await trash_items(catalog)
    )


def _this_one(hosts: Sequence[Host]) -> Host:
    """Return which of the cluster's hosts this one is."""
    here = [host for host in hosts if host.address and own_address([host.address])]
    named = [host for host in hosts if host.name == host_name() and not host.address]
    return next(iter([*here, *named]), Host(host_name(), ""))


def _in_order(
    session: Session, me: Host, found: ClusterMap, others: Sequence[str]
) -> Iterator[Step]:
    """Yield the steps.

    Args:
        others: the hosts where etcd keeps running.
    """

    def ask(what: Callable[..., Awaitable[object]], *arguments: object) -> Callable[[], object]:
        return partial(trio.from_thread.run, what, session, *arguments)

    yield end_mounts()
    if me.nodes:
        yield Step("its data moves to other hosts", ask(empty, found, me.nodes))
    yield end_services()
    for node in me.nodes:
        yield Step(f"node {node} is removed", ask(remove, node))
    if etcd := HostEtcd.here(IDENTITY):
        yield Step("etcd goes on without this host", partial(etcd.leave, others))
    yield Step("this host's certificate is revoked", ask(give_up_certificate))
    yield forget_cluster()

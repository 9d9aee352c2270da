"""The released forms of what is now in sheephost. Only the aliases in `__init__.py` lead here.

Those forms take no machine and no operator: they work on this host, and print to the terminal.
"""

from __future__ import annotations

import inspect
from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import cache, partial, partialmethod
from pathlib import Path
from typing import Any, cast

from sheepctl.terminal import Terminal, has_flag
from sheepfs.admin.base.session import Session, Where
from sheepfs.core.records import NodeRecord
from sheepfs.metadata.work_records import WorkRecord
from sheephost.devices import devices
from sheephost.drives import host_disks
from sheephost.machine import locks
from sheephost.machine.machine import Machine
from sheephost.plan import guard
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Progress, Stage, Step
from sheephost.plan.unfinished import record_on
from sheephost.procedures import drive_changes, restart
from sheephost.restore import restored_host
from sheephost.system import host_etcd, host_plan

HERE = Machine()
STATE = HERE.alerts_dir, HERE.exports_dir


def for_this_host(new: Any) -> Any:
    """Return a function or class with its first argument bound, if that is the machine."""
    if inspect.isfunction(new) and _begins_with(new, "machine"):
        return partial(new, HERE)
    if inspect.isclass(new) and _begins_with(new.__init__, "self", "machine"):
        return _bound_class(cast(Any, new))
    return new


@cache  # Each import must get the same class, or `isinstance` would fail.
def _bound_class(new: Any) -> type:
    bound: dict[str, object] = {"__init__": partialmethod(new.__init__, HERE)}
    for name, member in vars(new).items():
        if isinstance(member, staticmethod):
            bound[name] = staticmethod(for_this_host(member.__func__))
    return type(new.__name__, (new,), bound)


def _begins_with(function: object, *names: str) -> bool:
    if not inspect.isfunction(function):
        return False
    return tuple(inspect.signature(function).parameters)[: len(names)] == names


class HostEtcd(host_etcd.HostEtcd):
    """This host's member, with the functions that were its static methods."""

    def __init__(
        self, address: str, identity: Path, ports: host_etcd.Ports = host_etcd.DEFAULT_PORTS
    ) -> None:
        super().__init__(HERE, address, identity, ports)

    @classmethod
    def here(cls, identity: Path) -> HostEtcd | None:
        """See `host_etcd.member_here`."""
        member = host_etcd.member_here(HERE, identity)
        return cls(member.address, identity, member.ports) if member else None

    def at_former_address(self) -> HostEtcd | None:
        return self.here(self._identity) if super().at_former_address() else None

    end = staticmethod(partial(host_etcd.end, HERE))
    has_data = staticmethod(partial(host_etcd.has_data, HERE))
    is_ours = staticmethod(partial(host_etcd.is_ours, HERE))
    set_aside = staticmethod(partial(host_etcd.set_aside, HERE))
    settle = staticmethod(partial(host_etcd.settle, HERE))
    stop = staticmethod(partial(host_etcd.stop, HERE))


class HostRestart(restart.HostRestart):
    """One run of `host restart` on this host."""

    def __init__(self, session: Session, host: str, timeout_s: float, everything: bool) -> None:
        super().__init__(HERE, session, host, timeout_s, everything)

    async def run(self) -> list[str]:
        return await self.run_for(Terminal(Namespace(), is_quiet=True))


def exclusively(path: Path | None = None) -> AbstractContextManager[None]:
    return locks.exclusively(path or HERE.setup_lock)


def exclusively_async() -> AbstractAsyncContextManager[None]:
    return locks.exclusively_async(HERE.setup_lock)


def work_record(command: str, arguments: Sequence[object] = (), subject: str = "") -> WorkRecord:
    return record_on(HERE.name(), command, arguments, subject)


def carry_out(steps: Sequence[Step], *, dry_run: bool, is_quiet: bool = False) -> None:
    terminal = Terminal(Namespace(), is_quiet=is_quiet)
    for number, step in enumerate(steps, 1):
        stage = Stage.SKIPPED if step.is_done() else Stage.LISTED if dry_run else Stage.BEGINS
        terminal.report(Progress(number, len(steps), step.what, stage))
        if stage is Stage.BEGINS:
            step.do()


async def perform(steps: Sequence[Step], *, dry_run: bool, is_quiet: bool = False) -> None:
    await execute(Namespace(dry_run=dry_run), Plan(steps), is_quiet=is_quiet)


def _with_terminal(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that takes the command's arguments in place of its operator."""
    return lambda arguments, *rest, **named: function(Terminal(arguments), *rest, **named)


guarded = _with_terminal(guard.guarded)
approve = _with_terminal(guard.approve)
get_consent = _with_terminal(guard.get_consent)
recording = _with_terminal(partial(guard.recording, HERE))


def execute(arguments: Namespace, plan: Plan, *, is_quiet: bool = False) -> Awaitable[None]:
    return guard.execute(Terminal(arguments, is_quiet=is_quiet), plan)


def continue_restore(where: Where) -> Awaitable[None]:
    return restored_host.continue_restore(HERE, Terminal(Namespace()), where)


def ask_first(arguments: Namespace, *warnings: str) -> None:
    get_consent(arguments, Plan(warnings=[line for text in warnings for line in text.splitlines()]))


def plan_removal(
    session: Session, arguments: Namespace, old: NodeRecord, successor: Path | None = None
) -> Awaitable[Plan]:
    accepts_loss = has_flag(arguments, "accept_loss")
    return drive_changes.plan_removal(HERE, session, old, successor, accepts_loss=accepts_loss)


def add_disk(disk: Path, *, dry_run: bool) -> None:
    with exclusively():
        erases = [devices.formatting(HERE, disk)] if host_plan.needs_format(HERE, disk) else []
        plan = Plan(list(host_disks.disk_steps(HERE, disk)), erases)
        get_consent(Namespace(dry_run=dry_run), plan)
        carry_out(plan.steps, dry_run=dry_run)

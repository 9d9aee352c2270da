"""Runs the operations that take more than a client; their modules load on first use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.core.errors import UsageError

if TYPE_CHECKING:
    from sheepfs.admin.backup.targets.repository import Repository
    from sheepfs.admin.backup.targets.restoring import Restored
    from sheepfs.admin.repair.damage import DamageReport

_T = TypeVar("_T")


async def at_target(
    client: Client, target: str, work: Callable[[Client, Repository], Awaitable[_T]]
) -> _T:
    """Do some work while a backup target is open."""
    from sheepfs.admin.backup.targets import targets

    vdis.check_text(target=target)
    async with targets.opened(client, target) as repository:
        return await work(client, repository)


async def transfer(client: Client, work: Callable[..., Awaitable[_T]], *names: str) -> _T:
    """Do some work with an `Access` and exact names."""
    from sheepfs.admin.transfer.opening import open_access

    for name in names:
        vdis.check_text(name=name)
    async with open_access(client) as access:
        return await work(access, *names)


async def find_damage(client: Client, deep: bool) -> DamageReport:
    """Load and run `list_damage`."""
    from sheepfs.admin.repair.damage import list_damage

    return await list_damage(client, deep=deep)


async def restore_point(
    point: str,
    name: str | None,
    update: bool,
    device_class: str | None,
    client: Client,
    repository: Repository,
) -> Restored:
    """Create a disk from a point of a backup target, or with `update` bring one up to it."""
    from sheepfs.admin.backup.targets import restoring

    found = await repository.point(point)
    if not update:
        return await restoring.restore(client, repository, found, name, device_class=device_class)
    if device_class is not None:
        raise UsageError("device_class is for new disks")
    return await restoring.update(client, repository, found, name)

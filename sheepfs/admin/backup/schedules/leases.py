"""Leases that stop their holder, and the claim that gives a schedule one runner at a time.

Always holds:
- A block that holds a lease is cancelled no later than etcd lets the lease expire.
- A run's record is written only while its claim is the one that the writer put.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import trio

from sheepfs.admin.backup.schedules.records import (
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.base.client import Client
from sheepfs.core.errors import SheepError, UnreachableError, VdiNotFoundError
from sheepfs.core.quoting import excerpt
from sheepfs.metadata.store import LeaseKeeper, Store
from sheepfs.metadata.transactions import Draft

LEASE_S = 15
RENEW_S = 2.0
RELEASE_S = 2.0

Plan = Callable[[ScheduleRecord, RunRecord], RunRecord | None]
"""Returns the record of the attempt that is to start; None: there is nothing to do."""


class LeaseLostError(UnreachableError):
    """The work was stopped, because another host may have taken it over."""

    def __init__(self) -> None:
        super().__init__(
            "stopped: its lease in etcd has ended, or the schedule was promoted or removed"
        )


def no_schedule(name: str) -> VdiNotFoundError:
    """Return the error for a schedule that does not exist."""
    return VdiNotFoundError(
        f"there is no schedule {excerpt(name)}: sheepctl schedule list shows all"
    )


@asynccontextmanager
async def leased(store: Store) -> AsyncIterator[int]:
    """Hold a lease for the block. Raises LeaseLostError."""
    keeper = LeaseKeeper(store, LEASE_S, renew_s=RENEW_S)
    try:
        with keeper.while_certain as scope:
            async with keeper.held() as lease:
                yield lease
        if scope.cancelled_caught:
            raise LeaseLostError
    finally:
        with trio.move_on_after(RELEASE_S, shield=True), suppress(SheepError):
            await keeper.revoke()


@dataclass(frozen=True, slots=True)
class Claim:
    """The right to run a schedule, until `lease` ends."""

    name: str
    schedule: ScheduleRecord
    run: RunRecord
    lease: int


class ClaimedError(SheepError):
    """Another runner has the schedule."""


async def claim(client: Client, name: str, lease: int, plan: Plan) -> Claim | None:
    """Claim a schedule and record the attempt, in one transaction; None if `plan` declines.

    Raises: ClaimedError, VdiNotFoundError.
    """
    keys, host = ScheduleKeys(client.session.keys), socket.gethostname()

    async def decide(draft: Draft) -> Claim | None:
        schedule = await draft.get(keys.schedules + name, ScheduleRecord)
        if schedule is None:
            raise no_schedule(name)
        if other := await draft.get(keys.claims + name, HostRecord):
            raise ClaimedError(f"{name} is running on {other.host}")
        run = plan(schedule, await draft.get(keys.runs + name, RunRecord) or RunRecord())
        if run is None:
            return None
        draft.put(keys.claims + name, HostRecord(host), lease)
        draft.put(keys.runs + name, run)
        return Claim(name, schedule, run, lease)

    return await client.catalog.records.commit(decide)


async def release(client: Client, held: Claim, run: RunRecord) -> None:
    """Record how an attempt has ended, and give up the claim. Raises LeaseLostError."""
    await record(client, held, run, is_last=True)


async def record(client: Client, held: Claim, run: RunRecord, *, is_last: bool = False) -> None:
    """Record how far an attempt has come. Raises LeaseLostError."""
    keys = ScheduleKeys(client.session.keys)

    async def decide(draft: Draft) -> None:
        found = await draft.read(keys.claims + held.name)
        if found is None or found.lease != held.lease:
            raise LeaseLostError
        draft.put(keys.runs + held.name, run)
        if is_last:
            draft.delete(keys.claims + held.name)

    await client.catalog.records.commit(decide)

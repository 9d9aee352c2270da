"""The actions on locks of snapshots."""

from __future__ import annotations

import time
from typing import Any

from ebs.api_errors import ApiError, invalid, missing
from ebs.resources import Call, Service, choose, no_snapshot
from sheepfs.admin.platforms.ebs.provisioning import set_lock
from sheepfs.core.errors import SnapshotProtectedError
from sheepfs.core.snapshot_lock import UNLOCKED, SnapshotLock
from sheepfs.runtime.units import MAX_DURATION_S

FILTERS = {"lock-state": "LockState"}
DAY_S, HOUR_S = 86400, 3600
MOST_DAYS = 36500


def _state(lock: SnapshotLock, now: float) -> str:
    if not lock.holds(now):
        return "expired"
    if lock.is_final(now):
        return "compliance"
    return "compliance-cooloff" if lock.final_from else "governance"


def _described(ident: str, lock: SnapshotLock) -> dict[str, Any]:
    """Return a lock in response form."""
    found: dict[str, Any] = {
        "SnapshotId": ident,
        "LockState": _state(lock, time.time()),
        "LockDuration": round((lock.until - lock.since) / DAY_S),
        "LockCreatedOn": lock.since,
        "LockDurationStartTime": lock.since,
        "LockExpiresOn": lock.until,
    }
    if lock.final_from > lock.since:
        found["CoolOffPeriod"] = round((lock.final_from - lock.since) / HOUR_S)
        found["CoolOffPeriodExpiresOn"] = lock.final_from
    return found


def _wanted(call: Call, now: float) -> SnapshotLock:
    """Return the lock that a request asks for. Raises ApiError: it makes no sense."""
    days, end = call.get("LockDuration"), call.get("ExpirationDate")
    cool_off, is_final = call.get("CoolOffPeriod"), call.get("LockMode") == "compliance"
    if (days is None) == (end is None):
        raise (
            missing("LockDuration")
            if days is None
            else invalid("LockDuration and ExpirationDate cannot be used together")
        )
    if days is not None and not 1 <= days <= MOST_DAYS:
        raise invalid(f"LockDuration {days}: it must be from 1 to {MOST_DAYS} days")
    if cool_off is not None and not is_final:
        raise invalid("CoolOffPeriod is for locks in compliance mode")
    if cool_off is not None and not 1 <= cool_off <= 72:
        raise invalid(f"CoolOffPeriod {cool_off}: it must be from 1 to 72 hours")
    until = now + days * DAY_S if end is None else float(end)
    if until <= now:
        raise invalid("ExpirationDate must be in the future")
    if until > now + MAX_DURATION_S:
        raise invalid("ExpirationDate must be within 1000 years")
    return SnapshotLock(now, until, now + (cool_off or 0) * HOUR_S if is_final else 0.0)


async def lock_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Keep a snapshot from being deleted until a time."""
    lock = _wanted(call, time.time())
    await _change(service, call, lock)
    return _described(call.get("SnapshotId"), lock)


async def unlock_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Allow a snapshot to be deleted again."""
    await _change(service, call, UNLOCKED)
    return {"SnapshotId": call.get("SnapshotId")}


async def _change(service: Service, call: Call, lock: SnapshotLock) -> None:
    found = await service.snapshot(call.get("SnapshotId"))
    call.checked()
    try:
        await set_lock(service.client, found.record.id, lock)
    except SnapshotProtectedError as error:
        raise ApiError("OperationNotPermitted", str(error)) from error


async def describe_locked_snapshots(service: Service, call: Call) -> dict[str, Any]:
    """List the snapshots that have a lock, or had one that has ended."""
    resources = [
        {
            **_described(service.ids.snapshot(snapshot.record.id), snapshot.record.lock),
            "OwnerId": service.ids.account,
        }
        for snapshot in await service.snapshots()
        if snapshot.record.lock != UNLOCKED
    ]
    found, lacking = choose(resources, "SnapshotId", call.get("SnapshotIds"))
    if lacking is not None:
        raise no_snapshot(lacking)
    shown, token = call.filtered_page(found, FILTERS, "SnapshotId")
    return {"Snapshots": shown, "NextToken": token}

"""Regular exports of the metadata to a directory, which the cluster's health keeps track of.

Always holds:
- The last export before etcd was emptied, rolled back or restored outlives the rotation.
- So does the last export under a cluster key, since nobody may have saved the next key.
- Each cluster id has its own directory, so a new cluster of the same name displaces nothing.
- etcd learns of an export only once that is durable.
- An export has the secrets only under the cluster key.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.repair import export_directory, export_tip
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.export_record import (
    EXPORTS,
    FAILURES,
    OWN_DIRECTORY,
    ExportsRecord,
    FailuresRecord,
)
from sheepfs.core.metadata_export import ID_GAPS, Export
from sheepfs.identity.files import AUTHORITY
from sheepfs.metadata.transactions import Draft
from sheepfs.metadata.transfer import export_metadata
from sheepfs.runtime.feedback import note

if TYPE_CHECKING:
    from sheepfs.identity.cluster_key import ClusterKey

DIRECTORY = Path("/var/lib/sheepfs-metadata")
"""The StateDirectory of sheepfs-export.service."""
RETRY_S = 0.2
SECRETS = "secrets"
"""Their name in `Export.site`."""
TRUSTED = "trusted"
"""Among them, the authorities that the exporting host trusts. etcd's own list may be forged."""


class NotCopiedError(TerminalError):
    """An export has reached none of the drives, or none of the targets."""


class NotStoredError(SheepError):
    """The directory does not take an export."""


@dataclass(frozen=True, slots=True)
class MetadataBackup:
    """A new generation.

    Attributes:
        pinned: the one before it, if that has what etcd lost; else empty.
    """

    file: str
    keys: int
    revision: int
    pinned: str


@with_session
async def expect_exports(session: Session) -> None:
    """Have health warn from now on if there is no recent export."""
    if not (await session.setting(EXPORTS, ExportsRecord())).since:
        await session.change_setting(EXPORTS, ExportsRecord(), since=time.time())


@with_session
async def expect_no_exports(session: Session) -> None:
    """Undo `expect_exports`, until the next `back_up`."""
    await session.change_setting(EXPORTS, ExportsRecord(), since=0.0, made=0.0, host="")
    await session.change_setting(FAILURES, FailuresRecord(), at={}, why={})


@asynccontextmanager
async def noting_outcome(session: Session, suffix: str = "") -> AsyncIterator[None]:
    """Tell health whether this host's export fails, which another's success would hide."""
    host = socket.gethostname() + suffix
    try:
        yield
    # Other errors come from an etcd that is away or rolled back, which must not be written to.
    except (NotStoredError, NotCopiedError) as error:
        with suppress(SheepError):
            await _note_failure(session, host, str(error))
        raise
    await _note_failure(session, host, None)


@with_session
async def note_state(session: Session, suffix: str, failure: str | None) -> None:
    """Tell health why a job of this host fails, or that it works. Only news is written."""
    host = socket.gethostname() + suffix
    known = (await session.setting(FAILURES, FailuresRecord())).current(time.time())
    if known.get(host) != failure:
        await _note_failure(session, host, failure)


async def _note_failure(session: Session, host: str, failure: str | None) -> None:
    key, now = session.keys.setting(FAILURES), time.time()

    async def decide(draft: Draft) -> None:
        old = await draft.get(key, FailuresRecord) or FailuresRecord()
        why = {other: text for other, text in old.current(now).items() if other != host}
        at = {other: old.at[other] for other in why}
        if failure is not None:
            at[host], why[host] = str(round(now)), failure
        if (new := replace(old, at=at, why=why)) != old:
            draft.put(key, new)

    await session.catalog.records.commit(decide)


@with_session
async def full_export(session: Session, site: Mapping[str, str]) -> Export:
    """Return an export with the settings in `site`, and with the secrets if there is a key."""
    export = await export_metadata(session.store, session.keys, time.time())
    secrets = session.catalog.secrets
    try:
        if secrets.may_hold_key and (key := await secrets.key()):
            texts = {name: value.decode() for name, value in (await secrets.export()).items()}
            assert session.store.identity is not None
            texts[TRUSTED] = await trio.Path(session.store.identity / AUTHORITY).read_text()
            sealed = key.seal(_label(export), json.dumps(texts).encode())
            site = {**site, SECRETS: sealed.decode()}
    except SheepError as error:
        note(f"this export lacks the secrets: {error}")
    return replace(export, site=site)


def secrets_in(export: Export, key: ClusterKey) -> dict[str, bytes]:
    """Return an export's secrets as `Secrets.export` does, and `TRUSTED`. Raises SealError."""
    texts = json.loads(key.open(_label(export), export.site.get(SECRETS, "").encode()))
    return {name: text.encode() for name, text in texts.items()}


def _label(export: Export) -> str:
    return f"secrets of {export.cluster}"


@with_session
async def back_up(
    session: Session, directory: Path, *, site: Mapping[str, str] | None = None
) -> MetadataBackup:
    """Add a `full_export` to the generations below `directory`, and tell the cluster.

    Raises:
        SheepError: etcd went back or does not answer, or the file cannot be written. All earlier
            exports stay.
    """
    async with noting_outcome(session, OWN_DIRECTORY):
        made = await store_export(session, directory, site or {})
    # Only now: a full etcd takes no changes, but is worth exporting.
    await record_export(session)
    return made


@with_session
async def store_export(
    session: Session, directory: Path, site: Mapping[str, str]
) -> MetadataBackup:
    """Like `back_up`, but the export does not count for health until `record_export`."""
    await session.refuse_restored()
    try:
        return await _add_in_turn(session, directory / session.config.cluster, site)
    except OSError as error:
        await expect_exports(session)
        raise NotStoredError(f"cannot export to {directory}: {error.strerror}") from error


@with_session
async def record_export(session: Session) -> None:
    """Tell the cluster that this host has just made an export."""
    await expect_exports(session)
    host = socket.gethostname()
    await session.change_setting(EXPORTS, ExportsRecord(), made=time.time(), host=host)


@with_session
async def is_overdue(session: Session) -> bool:
    """Return whether health warns that no host has recorded an export lately."""
    record = await session.setting(EXPORTS, ExportsRecord())
    return bool(record.status(time.time()).get("export_overdue"))


async def _add_in_turn(
    session: Session, directory: Path, site: Mapping[str, str]
) -> MetadataBackup:
    while True:
        try:
            with export_directory.locked(directory):
                return await _add(session, directory, await full_export(session, site))
        except BlockingIOError:
            await trio.sleep(RETRY_S)


async def _add(session: Session, directory: Path, export: Export) -> MetadataBackup:
    pinned, is_emptied = None, False
    if found := await trio.to_thread.run_sync(export_directory.last_full, directory):
        path, full = found
        last = await trio.to_thread.run_sync(export_directory.with_increments, path, full)
        is_restored = export.fencing() != last.fencing()
        is_older = went_back(last, export) or await _has_lost_write(session, directory)
        is_emptied = _is_only_emptied(full, export) and not is_older
        if is_restored or is_older or is_emptied:
            pinned = await trio.to_thread.run_sync(export_directory.pin, path)
        elif _is_last_under_its_key(full, export):
            await trio.to_thread.run_sync(export_directory.pin, path)
        # If daemons work with this etcd, the cluster goes on from here and needs new exports.
        if is_older and not is_restored and not await _has_leader(session):
            raise SheepError(
                f"etcd knows less than the last export, {pinned}: restore that with `sheepctl"
                " metadata import`, or go on without it by `sheepctl metadata accept`"
            )
    path = await trio.to_thread.run_sync(export_directory.add, directory, export)
    if pinned and is_emptied:
        await trio.to_thread.run_sync(_keep_disks, pinned)
    return MetadataBackup(str(path), len(export.keys), export.revision, str(pinned or ""))


async def _has_leader(session: Session) -> bool:
    """Return whether a running daemon leads.

    A daemon of 0.6 or earlier could put the leader key without a lease. Such a key outlives it.
    """
    found = await session.store.get(session.keys.leader)
    return found is not None and bool(found.lease)


async def _has_lost_write(session: Session, directory: Path) -> bool:
    """Return whether etcd lacks a write that the increments have seen, whatever its revision."""
    try:
        tip = await trio.to_thread.run_sync(export_tip.find, directory)
    except OSError:
        return False
    if tip is None or not tip.last_write.number:
        return False
    then = await session.store.last_write(tip.last_write.revision)
    if then is not None:
        return then != tip.last_write
    latest = await session.store.last_write()
    return latest is not None and not latest.may_follow(tip.last_write)


def add_generation(directory: Path, export: Export, must_pin: bool = False) -> None:
    """Store an export in a locked directory, and pin the last if it has what etcd lost. Blocks.

    Args:
        must_pin: the caller knows of a loss. This function does not look for one in the
            increments, because they may have overtaken `export` since that was read from etcd.
    """
    pinned, is_emptied = None, False
    if found := export_directory.last_full(directory):
        path, last = found
        is_emptied = _is_only_emptied(last, export)
        if must_pin or is_worth_pinning(last, export) or _is_last_under_its_key(last, export):
            pinned = export_directory.pin(path)
    export_directory.add(directory, export)
    if pinned and is_emptied:
        _keep_disks(pinned)


def _keep_disks(pinned: Path) -> None:
    """Drop the increments of a pinned export if they delete the disks that it was pinned for."""
    if not _has_disks(export_directory.read(pinned)):
        export_directory.increments_of(pinned).unlink(missing_ok=True)


def is_worth_pinning(last: Export, export: Export) -> bool:
    """Return whether etcd was restored, rolled back or emptied between two exports."""
    is_restored = export.fencing() != last.fencing()
    return is_restored or went_back(last, export) or _is_only_emptied(last, export)


def _is_last_under_its_key(last: Export, export: Export) -> bool:
    """Return whether the key that opens an export's secrets does not open the next export's."""
    if SECRETS not in last.site:
        return False
    # Imported late: the cryptography library is slow to load.
    from sheepfs.identity.cluster_key import sealed_by

    return sealed_by(last.site[SECRETS].encode()) != sealed_by(
        export.site.get(SECRETS, "").encode()
    )


def _is_only_emptied(last: Export, export: Export) -> bool:
    """Return whether all disks are gone, although etcd was not restored."""
    return export.fencing() == last.fencing() and not _has_disks(export) and _has_disks(last)


def _has_disks(export: Export) -> bool:
    return any(key.startswith(("vdis/", "snapshots/", "trash/")) for key in export.keys)


def went_back(last: Export, export: Export) -> bool:
    """Return whether a later export knows less than an earlier one."""
    return any(a < b for a, b in zip(_numbers(export), _numbers(last), strict=True))


def _numbers(export: Export) -> tuple[int, ...]:
    """Return what only ever grows in one etcd."""
    return export.revision, export.epoch(), *map(export.counter, ID_GAPS)

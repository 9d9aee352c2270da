"""Regular exports of the metadata to a directory, which the cluster's health keeps track of.

Always holds:
- The last export before etcd was emptied, rolled back or restored outlives the rotation.
- Each cluster id has its own directory, so a new cluster of the same name displaces nothing.
- etcd learns of an export only once that is durable.
"""

from __future__ import annotations

import socket
import time
from dataclasses import dataclass
from pathlib import Path

import trio

from sheepfs.api import export_directory
from sheepfs.api.client import with_session
from sheepfs.api.session import Session
from sheepfs.core.errors import SheepError
from sheepfs.core.export_record import EXPORTS, ExportsRecord
from sheepfs.core.metadata_export import ID_GAPS, Export, named_maps
from sheepfs.metadata.transfer import export_metadata

DIRECTORY = Path("/var/lib/sheepfs-metadata")
"""The StateDirectory of sheepfs-export.service."""
RETRY_S = 0.2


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


@with_session
async def back_up(session: Session, directory: Path) -> MetadataBackup:
    """Add an export to the generations below `directory`, and tell the cluster.

    Raises:
        SheepError: etcd went back or does not answer, or the file cannot be written. All earlier
            exports stay.
    """
    await session.refuse_restored()
    try:
        made = await _add_in_turn(session, directory / session.config.cluster)
    except OSError as error:
        await expect_exports(session)
        raise SheepError(f"cannot export to {directory}: {error.strerror}") from error
    # Only now: a full etcd takes no changes, but is worth exporting.
    await expect_exports(session)
    host = socket.gethostname()
    await session.change_setting(EXPORTS, ExportsRecord(), made=time.time(), host=host)
    return made


async def _add_in_turn(session: Session, directory: Path) -> MetadataBackup:
    while True:
        try:
            with export_directory.locked(directory):
                return await _add(session, directory)
        except BlockingIOError:
            await trio.sleep(RETRY_S)


async def _add(session: Session, directory: Path) -> MetadataBackup:
    export = await export_metadata(session.store, session.keys, time.time())
    pinned = ""
    if found := await trio.to_thread.run_sync(export_directory.last_good, directory):
        path, last = found
        is_restored = export.fencing() != last.fencing()
        went_back = any(a < b for a, b in zip(_numbers(export), _numbers(last), strict=True))
        if is_restored or went_back or (not named_maps(export) and named_maps(last)):
            pinned = str(await trio.to_thread.run_sync(export_directory.pin, path))
        # If daemons work with this etcd, the cluster goes on from here and needs new exports.
        if went_back and not is_restored and not await session.store.get(session.keys.leader):
            raise SheepError(
                f"etcd knows less than the last export, {pinned}: restore that with `sheepctl"
                " metadata import`, or go on without it by `sheepctl metadata accept`"
            )
    path = await trio.to_thread.run_sync(export_directory.add, directory, export)
    return MetadataBackup(str(path), len(export.keys), export.revision, pinned)


def _numbers(export: Export) -> tuple[int, ...]:
    """Return what only ever grows in one etcd."""
    return export.revision, export.epoch(), *map(export.counter, ID_GAPS)

"""Backup targets: where they are, their keys, and their names in a cluster."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path

import trio

from sheepfs.admin.backup.targets import history, locations, sides
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import S3Access, Store, in_thread
from sheepfs.admin.backup.targets.versions import PastStore
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.transfer.files import absolute, file_errors, write_file
from sheepfs.core.errors import ConflictError, UsageError, VdiNotFoundError
from sheepfs.core.records import Record
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note

_MAX_KEY_FILE_BYTES = 1 << 16
_FROM_ENVIRONMENT = S3Access()


@dataclass(frozen=True, slots=True)
class TargetRecord(Record):
    """`backup-targets/<name>`, a secret: whoever reads it can read all backups."""

    url: str
    key: str = field(repr=False)
    s3: dict[str, str] = field(default_factory=dict, repr=False)
    """The fields of `S3Access`."""


@dataclass(frozen=True, slots=True)
class Target:
    """A target, without its secrets."""

    name: str
    url: str
    endpoint: str = ""


def is_url(text: str) -> bool:
    """Return whether a text is a target's location, not its name."""
    return any(mark in text for mark in "/:\\")


async def add(
    client: Client, name: str, url: str, key_file: str, access: S3Access = _FROM_ENVIRONMENT
) -> tuple[Target, bool]:
    """Give a target a name in this cluster, or renew its credentials. Returns it, and if it is new.

    An empty location becomes a new target; `key_file` is then made, unless it exists.
    One that this cluster knows never does: its drive is not mounted, or the server is another.

    Raises:
        ConflictError: the name is that of another location.
        UsageError: the location holds something else, or the key is missing.
        DeniedError: the key or the credentials are wrong.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", name):
        raise UsageError(f"name of a target {name!r}: use 1 to 64 letters, digits, '_', '.' or '-'")
    known = await list_all(client)
    url = locations.parse(url, may_be_new=all(each.url != url for each in known))
    slot = client.catalog.keys.backup_targets + name
    _check_same(name, url, await client.catalog.secrets.get(slot, TargetRecord))
    if url.startswith("s3://"):
        from sheepfs.admin.backup.targets.s3 import resolve_access

        access = await trio.to_thread.run_sync(resolve_access, access)
        same = [
            t for t in known if t.url == url and (t.name == name or t.endpoint == access.endpoint)
        ]
    else:
        if access != _FROM_ENVIRONMENT:
            raise UsageError(f"{url} is a directory: it takes no endpoint and no credentials")
        if os.path.commonpath([url, absolute(key_file)]) == url:
            raise UsageError("keep the key outside of the target, or encryption protects nothing")
        same = await in_thread(_around, url, known)
    for each in same:
        with closing(await _store(each.url, access)) as store:
            await _check_present(store, each.name)
    if not url.startswith("s3://"):
        with file_errors(url):
            await trio.Path(url).mkdir(mode=0o700, parents=True, exist_ok=True)
    with closing(await _store(url, access)) as store:
        key, is_new = await _set_up(store, key_file)
    record = TargetRecord(url, key.text, {k: text for k, text in asdict(access).items() if text})

    async def decide(draft: Draft) -> None:
        _check_same(name, url, await client.catalog.secrets.get(slot, TargetRecord, draft))
        await client.catalog.secrets.put(draft, slot, record)

    await client.catalog.records.commit(decide)
    return _public(name, record), is_new


def _around(path: str, known: list[Target]) -> list[Target]:
    """Return the targets that a directory is, or is in, also by way of a link. Blocks."""
    # Their own paths are not resolved: one may be on a share that hangs.
    paths = Path(path), Path(os.path.realpath(path))
    return [each for each in known if any(one.is_relative_to(each.url) for one in paths)]


async def _check_present(store: Store, name: str) -> None:
    """Raise UsageError if there is nothing where a target should be."""
    if await in_thread(lambda: next(store.list(""), None)) is None:
        is_bucket = store.url.startswith("s3://")
        advice = "Check the server and the prefix" if is_bucket else "Mount its drive"
        if name:
            advice += f"; to start anew there, first: sheepctl backup target remove {name}"
        raise UsageError(f"{store.url} is not a backup target: it is empty or missing. {advice}")


def _check_same(name: str, url: str, known: TargetRecord | None) -> None:
    if known is not None and known.url != url:
        raise ConflictError(f"target {name} is {known.url}: remove it first, or use another name")


async def _set_up(store: Store, key_file: str) -> tuple[Key, bool]:
    has_key = await trio.Path(key_file).exists()
    repository = Repository(store, await read_key(key_file) if has_key else Key.generate())
    if not await repository.is_empty():
        if not has_key:
            raise UsageError(
                f"{store.url} is not empty, and there is no {printable(key_file)}: give the key"
                " file of that target, or an empty location for a new one"
            )
        await repository.check()
        return repository.key, False
    if not has_key:
        # First, and durably: a target without its key would be of no use.
        heading = "# The key of a sheepfs backup target. Without it, no backup can be restored."
        await write_file(key_file, f"{heading}\n{repository.key.text}\n".encode())
    else:
        note(f"{store.url} was empty. If it should have backups, check the location and its mount")
    await repository.create()
    return repository.key, True


async def read_key(path: str) -> Key:
    """Read a key file, in whatever encoding an editor has saved it. Raises SheepError."""
    with file_errors(path):
        async with await trio.open_file(path, "rb") as file:
            data = await file.read(_MAX_KEY_FILE_BYTES)
    try:
        # The key is ASCII, so dropping zero bytes decodes UTF-16.
        return Key(data.replace(b"\0", b"").decode("ascii", "replace"))
    except UsageError as error:
        raise UsageError(f"{printable(path)}: {error}") from None


async def list_all(client: Client) -> list[Target]:
    """Return all targets, by name."""
    prefix = client.catalog.keys.backup_targets
    found = await client.catalog.secrets.read_all(prefix, TargetRecord.decode)
    return [_public(name, record) for name, record in found.items()]


async def get(client: Client, name: str) -> Target:
    """Return a target. Raises VdiNotFoundError."""
    return _public(name, await _record(client, name))


async def remove(client: Client, name: str) -> Target:
    """Forget a target; its backups stay where they are. Raises VdiNotFoundError."""
    found = await get(client, name)
    await history.forget_target(client, name)

    async def decide(draft: Draft) -> None:
        draft.delete(client.catalog.keys.backup_targets + name)

    await client.catalog.records.commit(decide)
    return found


@asynccontextmanager
async def opened(
    client: Client, name: str, *, as_of: float | None = None
) -> AsyncIterator[Repository]:
    """Open a target by its name. Raises VdiNotFoundError, and see `Repository.check`."""
    record = await _record(client, name)
    known = {each.name: record.s3[each.name] for each in fields(S3Access) if each.name in record.s3}
    key, access = Key(record.key), S3Access(**known)
    async with opened_at(record.url, key, access, name, as_of=as_of) as repository:
        await sides.learn(client, repository)
        yield repository


@asynccontextmanager
async def opened_at(
    url: str,
    key: Key,
    access: S3Access = _FROM_ENVIRONMENT,
    name: str = "",
    *,
    as_of: float | None = None,
) -> AsyncIterator[Repository]:
    """Open a target without a cluster. Raises: see `Repository.check`.

    Args:
        as_of: read it as it was at this time, by its own clock.
    """
    with closing(await _store(locations.parse(url), access)) as store:
        shown = store if as_of is None else await in_thread(PastStore, store, as_of)
        repository = Repository(shown, key, name)
        try:
            await repository.check()
        except UsageError:
            await _check_present(store, name)
            if as_of is not None and next(shown.list(""), None) is None:
                raise UsageError(
                    f"{store.url} has nothing as old as {moment(as_of)}: choose a later time"
                ) from None
            raise
        yield repository


async def store_at(url: str, access: S3Access = _FROM_ENVIRONMENT) -> Store:
    """Return a location's objects, for which no target's key is needed. The caller closes it."""
    return await _store(locations.parse(url), access)


async def _record(client: Client, name: str) -> TargetRecord:
    key = client.catalog.keys.backup_targets + name
    if (found := await client.catalog.secrets.get(key, TargetRecord)) is None:
        raise VdiNotFoundError(f"there is no backup target {name!r}: sheepctl backup target list")
    return found


def _public(name: str, record: TargetRecord) -> Target:
    return Target(name, record.url, record.s3.get("endpoint", ""))


async def _store(url: str, access: S3Access) -> Store:
    if not url.startswith("s3://"):
        return DirectoryStore(url)
    from sheepfs.admin.backup.targets.s3 import S3Store

    return await trio.to_thread.run_sync(S3Store, url, access)

"""Access keys: pairs of an id and a secret, kept in etcd."""

from __future__ import annotations

import re
import secrets
from base64 import b32encode
from collections.abc import Mapping

import trio

from sheepfs.admin.base.client import with_catalog
from sheepfs.admin.platforms.ebs.records import KeyRecord
from sheepfs.core.errors import UnreachableError, UsageError, VdiExistsError, VdiNotFoundError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft

KNOWN_FOR_S = 60.0
"""How long cached keys stay valid after the last successful read from etcd."""


@with_catalog
async def create_key(
    catalog: Catalog, name: str, *, is_read_only: bool, existing: tuple[str, str] | None = None
) -> tuple[str, KeyRecord]:
    """Create a key, or import an existing id and secret. Returns its id and record.

    Raises:
        UsageError: a bad name, id or secret.
        VdiExistsError: there is a key of that id.
    """
    if not 1 <= len(name) <= 64 or not name.isprintable():
        raise UsageError(f"name of a key {name!r}: use 1 to 64 printable characters")
    ident, secret = existing or (_new_id(), secrets.token_urlsafe(30))
    if not re.fullmatch(r"[A-Za-z0-9_-]{16,128}", ident):
        raise UsageError(f"access key id {ident!r}: 16 to 128 letters, digits, '_' or '-'")
    if not 16 <= len(secret) <= 128 or not secret.isascii() or not secret.isprintable():
        raise UsageError("a secret access key has 16 to 128 ASCII characters")
    record = KeyRecord(name, secret, is_read_only, catalog.records.clock())

    async def decide(draft: Draft) -> None:
        if await draft.read(catalog.keys.ebs_keys + ident) is not None:
            raise VdiExistsError(f"there is a key {ident} already")
        await catalog.secrets.put(draft, catalog.keys.ebs_keys + ident, record)

    await catalog.records.commit(decide)
    return ident, record


def _new_id() -> str:
    return "AKIA" + b32encode(secrets.token_bytes(10)).decode()


@with_catalog
async def all_keys(catalog: Catalog) -> dict[str, KeyRecord]:
    """Return all keys by id."""
    return await catalog.secrets.read_all(catalog.keys.ebs_keys, KeyRecord.decode)


@with_catalog
async def delete_key(catalog: Catalog, which: str) -> tuple[str, KeyRecord]:
    """Delete a key by its id, or by its name if only one has it. Returns its id and record.

    Raises:
        VdiNotFoundError: there is none.
        UsageError: several have the name.
    """
    keys = await all_keys(catalog)
    found = [ident for ident, key in keys.items() if which in (ident, key.name)]
    if not found:
        raise VdiNotFoundError(f"there is no key {which!r}: sheepctl ebs key list shows all")
    if len(found) > 1:
        raise UsageError(f"{len(found)} keys are called {which!r}: give an id ({', '.join(found)})")

    async def decide(draft: Draft) -> None:
        draft.delete(catalog.keys.ebs_keys + found[0])

    await catalog.records.commit(decide)
    return found[0], keys[found[0]]


class KeyCache:
    """A service's cache of the keys, reloaded on every change and every 5 s."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._keys: Mapping[str, KeyRecord] = {}
        self._read_at = float("-inf")

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow etcd until cancelled; `started` once the keys are known."""
        async with self._catalog.store.watch(self._catalog.keys.ebs_keys) as hints:
            async for _ in hints:
                asked_at = trio.current_time()
                try:
                    self._keys = await all_keys(self._catalog)
                except UnreachableError:
                    continue
                if self._read_at == float("-inf"):
                    task_status.started()
                self._read_at = asked_at

    def find(self, ident: str) -> KeyRecord | None:
        """Return a key. Raises UnreachableError if etcd has been unreachable for a minute."""
        if trio.current_time() - self._read_at > KNOWN_FOR_S:
            raise UnreachableError("etcd does not answer, so the key cannot be checked")
        return self._keys.get(ident)

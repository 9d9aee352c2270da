"""Listing the records of schedules and backups."""

from __future__ import annotations

from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.core.record_format import Record
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.followed import Followed

_R = TypeVar("_R", bound=Record)
_FOLLOWED: WeakKeyDictionary[Catalog, dict[str, Followed[Any]]] = WeakKeyDictionary()


async def followed(client: Client | Session, prefix: str, kind: type[_R]) -> list[_R]:
    """Return the records below a prefix; a client that keeps asking fetches only changes."""
    caches = _FOLLOWED.setdefault(client.catalog, {})
    if prefix not in caches:
        caches[prefix] = Followed(client.catalog.records, prefix, lambda kv: kind.decode(kv.value))
    return await caches[prefix].all()


async def read_named(client: Client | Session, prefix: str, kind: type[_R]) -> dict[str, _R]:
    """Return the records below a prefix, by the rest of their keys."""
    found = await client.catalog.records.read_all(
        prefix, lambda kv: (kv.key.removeprefix(prefix), kind.decode(kv.value))
    )
    return dict(found)

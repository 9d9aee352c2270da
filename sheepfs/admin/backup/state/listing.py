"""Listing the records of schedules and backups."""

from __future__ import annotations

from typing import TypeVar

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.core.record_format import Record

_R = TypeVar("_R", bound=Record)


async def followed(client: Client | Session, prefix: str, kind: type[_R]) -> list[_R]:
    """Return the records below a prefix; a client that keeps asking fetches only changes."""
    return await client.catalog.followed(prefix, kind)


async def read_named(client: Client | Session, prefix: str, kind: type[_R]) -> dict[str, _R]:
    """Return the records below a prefix, by the rest of their keys."""
    found = await client.catalog.records.read_all(
        prefix, lambda kv: (kv.key.removeprefix(prefix), kind.decode(kv.value))
    )
    return dict(found)

"""What a name on the command line means: as people type it, or with --exact or --by-id."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import check_snapshot_names, find_either, find_id
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import image_disks, snapshots, vdis
from sheepfs.admin.disks.vdis import Ref
from sheepfs.core.errors import UsageError
from sheepfs.core.names import full_name
from sheepfs.runtime.units import parse_count


def literal(arguments: Namespace, text: str) -> Ref | None:
    """Return the id or the exact name; None if the text is a name as people type it."""
    if getattr(arguments, "by_id", False):
        return parse_count(text, "id", least=1)
    return text if getattr(arguments, "exact", False) else None


def new_name(arguments: Namespace, text: str) -> str:
    """Return the name for a new VDI."""
    return text if getattr(arguments, "exact", False) else full_name(text)


async def name_for(
    client: Client, arguments: Namespace, source: VdiInfo | SnapshotInfo, text: str
) -> str:
    """Return the name for a clone or a renamed VDI: an image's name does not end in `.raw`."""
    if getattr(arguments, "exact", False):
        return text
    return await image_disks.name_for(client, source, text)


async def find_vdi(client: Client, arguments: Namespace, text: str) -> VdiInfo:
    """Return the VDI that an argument names."""
    ref = literal(arguments, text)
    return await (vdis.resolve(client, text) if ref is None else vdis.get(client, ref))


async def find_owner(client: Client, arguments: Namespace, text: str | None) -> Ref | None:
    """Return a VDI that may be deleted if it has snapshots; None if none is named."""
    if text is None:
        return None
    ref = literal(arguments, text)
    return await find_id(client.catalog, text) if ref is None else ref


def check_snapshots(arguments: Namespace, texts: Iterable[str]) -> None:
    """Refuse what cannot name a snapshot, before contacting the cluster (UsageError)."""
    check_snapshot_names(text for text in texts if not isinstance(literal(arguments, text), int))


async def find_snapshot(client: Client, arguments: Namespace, text: str) -> SnapshotInfo:
    """Return the snapshot that an argument names."""
    ref = literal(arguments, text)
    return await (snapshots.resolve(client, text) if ref is None else snapshots.get(client, ref))


async def find_any(client: Client, arguments: Namespace, text: str) -> VdiInfo | SnapshotInfo:
    """Return the VDI or snapshot that an argument names."""
    ref = literal(arguments, text)
    if ref is None:
        ref, _ = await find_either(client.catalog, text)
    return await snapshots.get_either(client, ref)


def given_attributes(arguments: Namespace) -> dict[str, str] | None:
    """Return the attributes of `--attribute KEY=VALUE`; None without that option."""
    pairs = wanted_attributes(arguments)
    if missing := [key for key, text in pairs.items() if not text]:
        raise UsageError(f"--attribute {missing[0]!r}: write KEY=VALUE")
    return {key: text or "" for key, text in pairs.items()} or None


def wanted_attributes(arguments: Namespace) -> dict[str, str | None]:
    """Return the filter of `--attribute KEY[=VALUE]`."""
    parts = (text.partition("=") for text in getattr(arguments, "attribute", None) or ())
    return {key: text if equals else None for key, equals, text in parts}

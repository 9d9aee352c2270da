"""Change the attributes of several disks and snapshots in one transaction."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from sheepfs.admin.base.client import Client


async def edit_attributes(
    client: Client, items: Collection[int], edit: Callable[[dict[str, str]], Mapping[str, str]]
) -> None:
    """Change the attributes, internal ones too, of all items or of none.

    Args:
        items: ids of disks and snapshots.
        edit: maps the old attributes to the new ones; called again after a concurrent change.

    Raises:
        VdiNotFoundError: one of the items is not there.
        UsageError: the new attributes are invalid or too large.
    """
    await client.catalog.edit_attributes(items, edit)
    client.on_change()

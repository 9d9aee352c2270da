"""Copies of a cluster's metadata in a backup target.

Always holds:
- A copy is sealed with the cluster key, not with the target's key, which is among its secrets.
- Copies lie below `backups/`, where credentials that cannot delete may still write. Older releases
  skip their names.
- They are ordered by etcd's revision, so a wrong clock never removes the newest (I13).
Source: docs/internals/restore.md.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from sheepfs.admin.backup.targets.repository import BACKUPS
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError, Listed, Store
from sheepfs.admin.repair.export_directory import DAILY, PINNED, RECENT
from sheepfs.core.errors import UsageError
from sheepfs.core.metadata_export import TOKEN_GAP, Export
from sheepfs.core.zstd import zstd_module
from sheepfs.runtime.feedback import note

if TYPE_CHECKING:
    from sheepfs.identity.cluster_key import ClusterKey

_PREFIX = f"{BACKUPS}metadata-1."
"""With the number of the format."""
_NAME = re.compile(
    re.escape(_PREFIX)
    + r"(?P<cluster>\w+)\.(?P<rank>[0-9]{20})\.(?P<day>[0-9]{8})\.(?P<key>[0-9a-f]{16})"
)


def add(store: Store, export: Export, key: ClusterKey) -> None:
    """Store a copy, and delete those that it displaces. Blocks. Raises SheepError."""
    day = time.strftime("%Y%m%d", time.gmtime(export.created))
    listed = list(store.list(BACKUPS))
    name = f"{_PREFIX}{export.cluster}.{_rank(export, listed):020}.{day}.{key.id}"
    if any(each.name == name for each in listed):
        return
    sealed = key.seal(name, zstd_module().compress(export.encode()))
    store.put(name, sealed)
    if old := outdated([*listed, Listed(name, len(sealed), export.created)]):
        with suppress(DeniedError):  # Then the machine that prunes this target deletes them.
            store.delete([each.name for each in old])


def _rank(export: Export, listed: Iterable[Listed]) -> int:
    """Return the number by which a copy is sorted: usually its position.

    An abandoned timeline may have left higher positions. They must not pass for the newest, and
    displace each new copy.
    """
    copies = filter(None, (_NAME.fullmatch(each.name) for each in listed))
    ranks = [int(copy["rank"]) for copy in copies if copy["cluster"] == export.cluster]
    position, highest = export.position(), max(ranks, default=0)
    has_forked = export.fencing().timeline or highest - position > TOKEN_GAP // 2
    return highest + 1 if highest > position and has_forked else position


def outdated(objects: Iterable[Listed]) -> list[Listed]:
    """Return the copies that may be deleted.

    Each cluster keeps its newest ones, and the last one of each recent day. It also keeps the last
    one under each recent key, in case nobody has saved the next key.
    """
    by_name = {each.name: each for each in objects}
    copies = list(filter(None, map(_NAME.fullmatch, sorted(by_name))))
    kept: set[str] = set()
    for cluster in {copy["cluster"] for copy in copies}:
        own = [copy for copy in copies if copy["cluster"] == cluster]
        kept.update(copy.string for copy in own[-RECENT:])
        for part, count in (("day", DAILY), ("key", PINNED)):
            last_of_each = {copy[part]: copy.string for copy in own}
            kept.update(sorted(last_of_each.values())[-count:])
    return [by_name[copy.string] for copy in copies if copy.string not in kept]


def newest(store: Store, key: ClusterKey) -> Export:
    """Return the newest intact copy under a key. Blocks. Raises SheepError."""
    copies = [copy for each in store.list(BACKUPS) if (copy := _NAME.fullmatch(each.name))]
    own = [copy for copy in copies if copy["key"] == key.id]
    if own:
        last = [copy for copy in copies if copy["cluster"] == own[-1]["cluster"]][-1]
        if last["key"] != key.id:
            note(f"there is a NEWER copy, of {last['day']}, under the key {last['key']}")
    for name in (copy.string for copy in reversed(own)):
        try:
            return Export.decode(zstd_module().decompress(key.open(name, store.get(name))))
        except (DamagedError, UsageError) as error:
            note(f"a copy is skipped: {error}")
    others = ", ".join(sorted({copy["key"] for copy in copies} - {key.id}))
    hint = f"It has copies under the key {others}" if others else "Check the location and its mount"
    raise UsageError(f"{store.url} has no copy of the metadata under the key {key.id}. {hint}")

"""The objects of a backup target: their names, and reading and writing them sealed.

Always holds:
- No object is ever rewritten, and a backup needs no right to delete.
- A point is listed only while both its start marker and its manifest exist. The marker is written
  before all its data and the manifest after; deleting the marker forgets it in one step.
- A backup checks that its base is listed only after its own marker, which names that base, is
  written. So either it sees that the base is forgotten, or prune sees the marker.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

import trio

from sheepfs.api.backups.index import Page, Piece, backup_id, decode_page
from sheepfs.api.backups.points import Point, oldest_first
from sheepfs.api.backups.sealing import Key
from sheepfs.api.backups.store import DamagedError, DeniedError, Listed, MissingError, Store
from sheepfs.api.feedback import note
from sheepfs.core.errors import MALFORMED, SheepError, UsageError, VdiNotFoundError
from sheepfs.tasks import for_each

FORMAT = 1
CONFIG = "sheepfs-target.json"
BACKUPS = "backups/"
DATA = "data/"
IN_FLIGHT = 8
"""Small objects that are read at once."""

ID = r"\d{8}-[0-9a-f]{8}"
_NAME = re.compile(rf"{BACKUPS}({ID})\.(?:start|([0-9a-f]{{16}})\.point)")
_T = TypeVar("_T")


def marker_name(backup: str) -> str:
    """Return the name of a backup's start marker."""
    return f"{BACKUPS}{backup}.start"


def page_name(backup: str, number: int) -> str:
    """Return the name of a page of an index."""
    return f"{DATA}{backup}/page-{number}"


def pack_name(backup: str, number: int) -> str:
    """Return the name of a pack of pieces."""
    return f"{DATA}{backup}/pack-{number}"


def piece_label(backup: str, segment: int, first: int) -> str:
    """Return the label under which a piece is sealed."""
    return f"{DATA}{backup}/piece-{segment}-{first}"


@dataclass(frozen=True, slots=True)
class Listing:
    """The backups of a target, as its names show them."""

    objects: list[Listed]
    started: dict[str, Listed]
    """The start markers, by id."""
    finished: dict[str, str]
    """The names of the manifests of listed points, by id."""

    def next_id(self) -> str:
        """Return an id that sorts after all others."""
        last = max((int(backup.partition("-")[0]) for backup in self.started), default=0)
        return backup_id(last + 1, secrets.token_bytes(4))


class Repository:
    """A store and its key. Every method may raise what a `Store` does.

    Attributes:
        name: the target's name in the cluster, or its URL.
    """

    def __init__(self, store: Store, key: Key, name: str = "") -> None:
        self.store = store
        self.key = key
        self.name = name or store.url

    # -- the target itself ----------------------------------------------------------------------

    async def create(self) -> None:
        """Make an empty store a target."""
        config = {"format": FORMAT, "key": self.key.fingerprint(CONFIG)}
        await self.put(CONFIG, json.dumps(config).encode() + b"\n")
        await self.check()  # Another site may have done the same just now.

    async def check(self) -> None:
        """Make sure that this is a target of this format and key.

        Raises:
            UsageError: it is no target, or one of a newer version.
            DeniedError: the key is not its key.
        """
        problem: SheepError
        try:
            config = json.loads(await _call(self.store.get, CONFIG))
            if int(config["format"]) > FORMAT:
                raise UsageError(
                    f"{self.store.url} was made by a newer version (format {config['format']});"
                    f" this one knows {FORMAT}"
                )
            if config["key"] == self.key.fingerprint(CONFIG):
                return
            problem = DeniedError(f"this is not the key of {self.store.url}")
        except MissingError:
            problem = UsageError(f"{self.store.url} is not a backup target: it has no {CONFIG}")
        except MALFORMED:
            problem = DamagedError(f"{self.store.url}: {CONFIG} is damaged")
        # The loss of one small object must not lock anybody out of all backups.
        for backup in list((await self.listing()).started)[-3:]:
            with suppress(DamagedError):
                await self.base_of(backup)
                note(f"{self.store.url}: {CONFIG} is damaged, but the key fits the backups")
                return
        raise problem

    # -- objects --------------------------------------------------------------------------------

    async def put(self, name: str, data: bytes) -> None:
        """Write an object as it is."""
        await _call(self.store.put, name, data)

    async def put_sealed(self, name: str, data: bytes) -> int:
        """Seal and write an object; return its size."""
        sealed = await _call(self.key.seal, name, data)
        await self.put(name, sealed)
        return len(sealed)

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects."""
        if names:
            await _call(self.store.delete, names)

    async def objects(self, folder: str) -> list[Listed]:
        """Return all objects below a folder."""
        return await _call(lambda: list(self.store.list(folder)))

    async def is_empty(self) -> bool:
        """Return whether the store has no object at all."""
        return await _call(lambda: next(self.store.list(""), None) is None)

    async def _unsealed(self, name: str) -> bytes:
        return await _call(lambda: self.key.unseal(name, self.store.get(name), name))

    async def page(self, point: Point, number: int) -> Page:
        """Read a page of a point's index; it is empty where the disk has no data."""
        if number not in point.pages:
            return {}
        return decode_page(number, await self._unsealed(page_name(point.pages[number], number)))

    async def piece(self, segment: int, piece: Piece) -> bytes:
        """Read a piece."""
        name = pack_name(piece.backup, piece.pack)
        label = piece_label(piece.backup, segment, piece.first)
        return await _call(
            lambda: self.key.unseal(label, self.store.get(name, piece.offset, piece.length), name)
        )

    # -- points ---------------------------------------------------------------------------------

    async def listing(self) -> Listing:
        """List the backups, finished or not."""
        objects = await self.objects(BACKUPS)
        named = [(found, each) for each in objects if (found := _NAME.fullmatch(each.name))]
        started = {found[1]: each for found, each in named if not found[2]}
        finished = {found[1]: each.name for found, each in named if found[2]}
        return Listing(objects, started, {b: name for b, name in finished.items() if b in started})

    def manifest_name(self, backup: str, identity: str) -> str:
        """Return the name of a manifest. It tells who has the key which snapshot this is."""
        return f"{BACKUPS}{backup}.{self.key.fingerprint(identity)}.point"

    async def manifest(self, name: str) -> Point:
        """Read a manifest, even that of a forgotten point."""
        return Point.decode(await self._unsealed(name))

    async def is_listed(self, backup: str) -> bool:
        """Return whether a backup still has its marker."""
        try:
            await _call(self.store.get, marker_name(backup))
        except MissingError:
            return False
        return True

    async def read_points(
        self, listing: Listing, backups: Iterable[str]
    ) -> tuple[list[Point], dict[str, DamagedError]]:
        """Return points, oldest first, and by id those whose manifests are damaged."""
        points, damaged = [], {}

        async def read(backup: str) -> None:
            try:
                points.append(await self.manifest(listing.finished[backup]))
            except DamagedError as error:
                if await self.is_listed(backup):
                    damaged[backup] = error

        await for_each(read, backups, IN_FLIGHT)
        return oldest_first(points), damaged

    async def points(self) -> list[Point]:
        """Return all points, oldest first; those with a damaged manifest get a note instead."""
        listing = await self.listing()
        points, damaged = await self.read_points(listing, listing.finished)
        for backup, error in sorted(damaged.items()):
            note(f"point {backup} of {self.name} is left out: {error}")
        return points

    async def point(self, backup: str) -> Point:
        """Return a point by its id. Raises VdiNotFoundError, DamagedError."""
        name = (await self.listing()).finished.get(backup)
        if name is None:
            raise VdiNotFoundError(f"{self.name} has no point {backup!r}")
        return await self.manifest(name)

    async def points_of(self, listing: Listing, identity: str) -> list[Point]:
        """Return the intact points of one snapshot, oldest first, without reading any other."""
        ending = f".{self.key.fingerprint(identity)}.point"
        fitting = [backup for backup, name in listing.finished.items() if name.endswith(ending)]
        points, _ = await self.read_points(listing, fitting)
        return [point for point in points if point.identity == identity]

    async def begin(self, backup: str, base: Point | None) -> None:
        """Write a backup's start marker, which protects its data and its base's from prune."""
        name = self.manifest_name(base.id, base.identity) if base else ""
        await self.put_sealed(marker_name(backup), json.dumps({"base": name}).encode())

    async def base_of(self, backup: str) -> str:
        """Return the name of the manifest that a backup builds on; empty for a full one."""
        return str(json.loads(await self._unsealed(marker_name(backup)))["base"])

    async def commit(self, point: Point) -> None:
        """Make a point appear, once all its data is stored."""
        await self.put_sealed(self.manifest_name(point.id, point.identity), point.encode())
        if not await self.is_listed(point.id):
            raise VdiNotFoundError(
                f"the backup of {point} was pruned as it finished, as outdated or abandoned"
            )


async def _call(work: Callable[..., _T], *arguments: object) -> _T:
    # Abandoned at Ctrl-C: a late write is garbage, which prune removes.
    return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True)

"""The objects of a backup target: their names, and reading and writing them sealed.

Always holds:
- No object is ever rewritten, and a backup needs no right to delete.
- A point is listed only while both its start marker and its manifest exist. The marker is written
  before all its data and the manifest after; deleting the marker forgets it in one step.
- A backup checks that its base is listed only after its own marker, which names that base, is
  written. So either it sees that the base is forgotten, or prune sees the marker. The same goes
  for the interrupted backups that it resumes.
- No object that is added hides a point, or keeps a later one from being listed.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import json
import re
import secrets
import struct
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, islice, pairwise
from typing import NamedTuple, TypeVar

import trio

from sheepfs.admin.backup.targets.index import Page, Piece, backup_id, decode_page
from sheepfs.admin.backup.targets.points import Point, Side, oldest_first
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import (
    Bucket,
    DamagedError,
    DeniedError,
    Listed,
    MissingError,
    Store,
    in_thread,
)
from sheepfs.core.errors import (
    MALFORMED,
    SheepError,
    UnreachableError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import for_each

FORMAT = 1
CONFIG = "sheepfs-target.json"
BACKUPS = "backups/"
DATA = "data/"
IN_FLIGHT = 8
"""Small objects that are read at once."""

ID = r"[0-9]{8}-[0-9a-f]{8}"
_NAME = re.compile(rf"{BACKUPS}({ID})\.(?:start|([0-9a-f]{{16}})\.point)")
MARK_FLAG = ".damaged-"
"""In the name of a mark of damage that is listed with the points."""
SHARED_LISTING_S = 60.0
"""How long a run uses one listing; longer if listing would take over 5 % of the run's time."""
_T = TypeVar("_T")
_FEW = 1000
_NUMBERS = 10**8
_ROOM = 1 << 20
_LAST_DATE = 200e9
"""Before the year 9999, after which calendars fail."""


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


class Marker(NamedTuple):
    """What a backup says as it starts."""

    base: str
    """The name of the manifest that it builds on; empty for a full one."""
    disk: str
    """`cluster/vdi`; empty from earlier versions."""
    resumes: Sequence[str]
    """The interrupted backups whose packs it may take over."""


@dataclass(frozen=True, eq=False)
class Listing:
    """The backups of a target, as its names show them."""

    objects: list[Listed]
    started: dict[str, Listed]
    """The start markers, by id."""
    finished: dict[str, str]
    """The names of the manifests of listed points, by id."""
    rivals: Sequence[str] = ()
    """Further manifests with those ids. No backup writes one."""
    reached: int = 0
    """The number of a real point that `next_id` would otherwise take for a stray."""

    @cached_property
    def unfinished(self) -> set[str]:
        """The backups that run, or were interrupted."""
        return self.started.keys() - self.finished.keys()

    @cached_property
    def others(self) -> list[Listed]:
        """The objects that are neither markers nor manifests."""
        return [each for each in self.objects if not each.name.endswith((".start", ".point"))]

    @cached_property
    def has_marks(self) -> bool:
        """Whether any object of the target is marked as damaged."""
        return any(MARK_FLAG in each.name for each in self.others)

    @cached_property
    def by_fingerprint(self) -> dict[str, list[str]]:
        """The ids of the points, by the fingerprint of their snapshot's identity."""
        found = defaultdict(list)
        for backup, name in self.finished.items():
            found[name.split(".")[1]].append(backup)
        return dict(found)

    @cached_property
    def _last_number(self) -> int:
        return max(_last_with_room(self.started), self.reached)

    @cached_property
    def _numbers(self) -> Iterator[int]:
        return count(self._last_number + 1)

    def is_stray(self, backup: str) -> bool:
        """Return whether an id is so high that later backups get lower ones."""
        return _number(backup) > self._last_number

    def next_id(self) -> str:
        """Return an id that sorts after all others, except strays that leave no room for more."""
        return backup_id(next(self._numbers), secrets.token_bytes(4))


class Repository:
    """A store and its key. Every method may raise what a `Store` does.

    Attributes:
        name: the target's name in the cluster, or its URL.
        shares_listing: set by a run over many disks, which then use one listing for a while.
        pins: the names of those that were put through this object, and not deleted yet.
        kept_sides: by a cluster's id, the side that it is on, if it was asked (`sides.learn`).
        last_listing: the one that `read_points` was last given.
        unreadable: by id, what is wrong with each manifest that `read_points` could not read.
    """

    def __init__(self, store: Store, key: Key, name: str = "") -> None:
        self.store = store
        self.key = key
        self.name = name or store.url
        self._markers: dict[str, Marker] = {}
        self._manifests: dict[str, Point] | None = None
        self.shares_listing = False
        self.pins: set[str] = set()
        self.kept_sides: dict[str, Side] = {}
        self.last_listing: Listing | None = None
        self.unreadable: dict[str, str] = {}
        self._shared: Listing | None = None
        self._shared_until = 0.0
        self._shared_by: set[int] = set()
        self._listing = trio.Lock()
        self._requests = 0
        self._silent_since: float | None = None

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
            config = json.loads(await self._ask(self.store.get, CONFIG))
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
        for backup in await self._witnesses():
            with suppress(DamagedError):
                await self.base_of(backup)
                note(f"{self.store.url}: {CONFIG} is damaged, but the key decrypts the backups")
                return
        raise problem

    async def _witnesses(self) -> list[str]:
        """Return a few backups to try the key on: also the oldest, which no stray can displace."""
        started = (await self.listing()).started
        by_age = sorted(started, key=lambda backup: started[backup].modified)
        return by_age[:3] + by_age[3:][-3:]

    @property
    def archived(self) -> Collection[str]:
        """The objects that listings have shown in a storage class that cannot be read."""
        return self.store.archived if isinstance(self.store, Bucket) else ()

    def check_not_archived(self) -> None:
        """Raise SheepError if a listing has shown such an object."""
        if names := sorted(self.archived):
            more = f" and {len(names) - 1} more" if names[1:] else ""
            raise SheepError(
                f"{self.name} has objects in an archive class, which no restore can read"
                f" ({names[0]}{more}): remove the bucket's lifecycle rule that moves them, and"
                " copy them back to a readable class"
            )

    @property
    def silent_s(self) -> float:
        """For how long requests have waited, or failed to get through, without any answer."""
        return 0.0 if self._silent_since is None else trio.current_time() - self._silent_since

    async def _ask(self, request: Callable[..., _T], *arguments: object) -> _T:
        if self._silent_since is None:
            self._silent_since = trio.current_time()
        self._requests += 1
        is_answered = True
        try:
            return await in_thread(request, *arguments)
        except (UnreachableError, trio.Cancelled):
            is_answered = False
            raise
        finally:
            self._requests -= 1
            if is_answered:
                self._silent_since = trio.current_time() if self._requests else None

    # -- objects --------------------------------------------------------------------------------

    async def put(self, name: str, data: bytes) -> None:
        """Write an object as it is."""
        await self._ask(self.store.put, name, data)

    async def put_sealed(self, name: str, data: bytes) -> int:
        """Seal and write an object; return its size."""
        sealed = await in_thread(self.key.seal, name, data)
        await self.put(name, sealed)
        return len(sealed)

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects."""
        if names:
            await self._ask(self.store.delete, names)

    async def objects(self, folder: str) -> list[Listed]:
        """Return all objects below a folder."""
        return await self._ask(lambda: list(self.store.list(folder)))

    async def few_objects(self, folder: str) -> Sequence[Listed] | None:
        """Like `objects`, at the cost of one request; None if there are too many for that."""
        if isinstance(self.store, Bucket):
            return await self._ask(self.store.list_few, folder)
        found = await self._ask(lambda: list(islice(self.store.list(folder), _FEW + 1)))
        return found if len(found) <= _FEW else None

    async def is_empty(self) -> bool:
        """Return whether the store has no object at all."""
        return await self._ask(lambda: next(self.store.list(""), None) is None)

    async def unsealed(self, name: str) -> bytes:
        """Read what `put_sealed` has written."""
        return await self._ask(lambda: self.key.unseal(name, self.store.get(name), name))

    async def page(self, point: Point, number: int) -> Page:
        """Read a page of a point's index; it is empty where the disk has no data."""
        if number not in point.pages:
            return {}
        name = page_name(point.pages[number], number)
        data = await self.unsealed(name)
        with _parsing(name):
            return decode_page(number, data)

    async def piece(self, segment: int, piece: Piece) -> bytes:
        """Read a piece."""
        name = pack_name(piece.backup, piece.pack)
        label = piece_label(piece.backup, segment, piece.first)
        return await self._ask(
            lambda: self.key.unseal(label, self.store.get(name, piece.offset, piece.length), name)
        )

    # -- points ---------------------------------------------------------------------------------

    async def listing(self) -> Listing:
        """List the backups, finished or not."""
        objects = await self.objects(BACKUPS)
        named = [(found, each) for each in objects if (found := _NAME.fullmatch(each.name))]
        started = {found[1]: each for found, each in named if not found[2]}
        manifests: dict[str, list[Listed]] = {}
        for found, each in named:
            if found[2] and found[1] in started:
                manifests.setdefault(found[1], []).append(each)
        finished, rivals = {}, []
        for backup, some in manifests.items():
            finished[backup] = await self._first_readable(some) if some[1:] else some[0].name
            rivals += [each.name for each in some if each.name != finished[backup]]
        listing = Listing(objects, started, finished, rivals)
        return replace(listing, reached=await self._reached(listing))

    async def recent_listing(self, vdi: int = 0, last_point: str = "") -> Listing:
        """Return the run's listing if `shares_listing` is set, or else a new one.

        Args:
            vdi: the disk to back up. Its second attempt gets a listing that shows the first.
            last_point: of that disk, which another run may have stored since the listing.
        """
        if not self.shares_listing:
            return await self.listing()
        async with self._listing:
            shared, began = self._shared, trio.current_time()
            is_old = began > self._shared_until or vdi in self._shared_by
            if shared is None or is_old or (last_point and last_point not in shared.finished):
                shared = self._shared = await self.listing()
                now = trio.current_time()
                self._shared_until = now + max(SHARED_LISTING_S, 20 * (now - began))
                self._shared_by.clear()
            if vdi:
                self._shared_by.add(vdi)
            return shared

    async def _reached(self, listing: Listing) -> int:
        """Return `Listing.reached`. Without strays, this reads nothing."""
        passed_over = range(_last_with_room(listing.started) + 1, _NUMBERS - _ROOM // 2)
        for backup in sorted(listing.finished, reverse=True):
            if _number(backup) in passed_over:
                with suppress(DamagedError):
                    await self.manifest(listing.finished[backup])
                    return _number(backup)
        return 0

    async def _first_readable(self, manifests: Sequence[Listed]) -> str:
        for each in sorted(manifests, key=lambda each: each.modified):
            with suppress(DamagedError):
                await self.manifest(each.name)
                return each.name
        return manifests[0].name

    def manifest_name(self, backup: str, identity: str) -> str:
        """Return the name of a manifest. It tells who has the key which snapshot this is."""
        return f"{BACKUPS}{backup}.{self.key.fingerprint(identity)}.point"

    @contextmanager
    def caching_manifests(self) -> Iterator[None]:
        """Read each manifest only once within the block. Listings still decide which exist."""
        if self._manifests is not None:
            yield
            return
        self._manifests = {}
        try:
            yield
        finally:
            self._manifests = None

    async def manifest(self, name: str) -> Point:
        """Read a manifest, even that of a forgotten point."""
        if self._manifests and name in self._manifests:
            return self._manifests[name]
        data = await self.unsealed(name)
        with _parsing(name):
            point = Point.decode(data)
            # With another's id, it would have prune forget that one.
            if not _is_valid(point) or name != self.manifest_name(point.id, point.identity):
                raise ValueError(name)
        if self._manifests is not None:
            self._manifests[name] = point
        return point

    async def is_listed(self, backup: str) -> bool:
        """Return whether a backup still has its marker."""
        try:
            await self._ask(self.store.get, marker_name(backup))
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
        self.last_listing = listing
        for point in points:
            self.unreadable.pop(point.id, None)
        self.unreadable |= {backup: str(error) for backup, error in damaged.items()}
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
        fitting = listing.by_fingerprint.get(self.key.fingerprint(identity), ())
        points, _ = await self.read_points(listing, fitting)
        return [point for point in points if point.identity == identity]

    async def begin(
        self, backup: str, base: Point | None, disk: str = "", resumes: Sequence[str] = ()
    ) -> None:
        """Write a backup's start marker, which protects its data and what it names from prune."""
        marker = Marker(self.manifest_name(base.id, base.identity) if base else "", disk, resumes)
        await self.put_sealed(marker_name(backup), json.dumps(marker._asdict()).encode())

    async def marker(self, backup: str) -> Marker:
        """Read a backup's start marker."""
        data = await self.unsealed(marker_name(backup))
        with _parsing(marker_name(backup)):
            raw = json.loads(data)
            base = str(raw["base"])
            if base and not _NAME.fullmatch(base):
                raise ValueError(base)
            return Marker(base, str(raw.get("disk", "")), [*map(str, raw.get("resumes", ()))])

    async def markers(self, backups: Iterable[str]) -> dict[str, Marker]:
        """Return those that can be read. Each is read once for all disks of a run."""

        async def read(backup: str) -> None:
            with suppress(DamagedError):
                self._markers[backup] = await self.marker(backup)

        wanted = set(backups)
        await for_each(read, sorted(wanted - self._markers.keys()), IN_FLIGHT)
        return {backup: self._markers[backup] for backup in wanted & self._markers.keys()}

    async def base_of(self, backup: str) -> str:
        """Return the name of the manifest that a backup builds on; empty for a full one."""
        return (await self.marker(backup)).base

    async def commit(self, point: Point) -> None:
        """Make a point appear, once all its data is stored."""
        await self.put_sealed(self.manifest_name(point.id, point.identity), point.encode())
        if not await self.is_listed(point.id):
            raise VdiNotFoundError(
                f"the backup of {point} was pruned just as it finished, because it looked outdated"
                " or abandoned"
            )


def _number(backup: str) -> int:
    return int(backup.partition("-")[0])


def _last_with_room(backups: Iterable[str]) -> int:
    taken = sorted({0, _NUMBERS, *map(_number, backups)})
    return max((min(above - number, _ROOM), number) for number, above in pairwise(taken))[1]


@contextmanager
def _parsing(name: str) -> Iterator[None]:
    """A host with the key can seal anything. That is damage to one object, and stops no listing."""
    try:
        yield
    except (*MALFORMED, struct.error, UsageError) as error:
        raise DamagedError(f"{name} is damaged: its contents are not valid") from error


def _is_valid(point: Point) -> bool:
    """Return whether a point can be sorted, grouped and shown."""
    texts = point.name, point.tag, point.cluster, point.identity, point.schedule, point.continues
    numbers = point.size, point.copies, point.vdi, point.snapshot, point.allocated, point.stored
    # These raise one of MALFORMED.
    hash((point, point.digest))
    point.follows(point.identity)
    return (
        all(type(text) is str for text in texts)
        and all(type(n) is int and 0 <= n < 1 << 64 for n in (*numbers, *point.versions.values()))
        and 0 <= point.created < _LAST_DATE
        and all(0 <= number < 1 << 34 for number in point.pages)
        and all(re.fullmatch(ID, backup) for backup in set(point.pages.values()))
    )

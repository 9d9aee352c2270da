"""The blocks in a base's file: who needs them, freeing the others, and filling in missing ones.

Always holds:
- A block is freed only if no header on this disk names it, whatever a power cut would leave. So a
  flush lies between the survey and the trim, and a survey is void once the heirs are others.
- An heir whose header cannot be read needs every block.
- A block is filled in only if all objects that name it expect these bytes, or are being copied.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from sheepfs.core.errors import CorruptError, DiskError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, format_oid, layer_of
from sheepfs.core.runs import ranges
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from storaged.store import startup
from storaged.store.directory import DataDirectory
from storaged.store.disk import read_around, read_error, write_all
from storaged.store.entry import Overlay, StoredObject, open_overlay
from storaged.store.format import (
    META_OFFSET,
    META_SIZE,
    SUMS,
    UNKNOWN_SUM,
    block_sum,
    cluster_hash,
    decode_header,
    unchecked_table,
)
from storaged.store.patch import Patch
from storaged.store.retired import Group, opened, retired_in, retired_path

_ALL = SUMS[BLOCKS_PER_OBJECT]
_EVERY_BLOCK = frozenset(range(BLOCKS_PER_OBJECT))


@dataclass(slots=True, eq=False)
class Survey:
    """What the heirs of a retired base need of it; `estranged` ones need nothing."""

    base: int
    group: Group
    heirs: list[StoredObject]
    quarantined: list[str]
    needed: set[int] = field(default_factory=set)
    estranged: list[StoredObject] = field(default_factory=list)


class SharedBlocks:
    """The caller holds the id of a base while it changes. Methods raise SheepError."""

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory
        self._disk = directory.disk
        self._health = directory.health
        self._catalog = directory.catalog
        self._retired = directory.retired
        self._quarantined = directory.quarantined_heirs
        self._cluster = cluster_hash(directory.superblock.cluster)

    def groups(self) -> list[Group]:
        """Return the groups that may have retired bases. Blocks."""
        try:
            return sorted(startup.stored_groups(self._disk))
        except OSError as error:
            raise read_error(error, "objects") from error

    def retired_in(self, group: Group) -> list[int]:
        """Return a group's retired bases, and count the size of unknown ones. Blocks."""
        try:
            found = retired_in(self._disk, group)
            for base in (each for each in found if not self._retired.size(each)[0]):
                path = retired_path(base, group)
                with suppress(FileNotFoundError), opened(self._disk, path) as fd:
                    self._retired.count(base, self._disk.allocated(fd) // BLOCK_SIZE)
        except OSError as error:
            raise read_error(error, "objects") from error
        return found

    def _heirs(self, base: int) -> list[StoredObject]:
        return list(filter(None, map(self._catalog.get, sorted(self._catalog.dependents(base)))))

    def _layout(self, entry: StoredObject) -> tuple[Overlay, Sequence[int]] | None:
        """Return sources and checksums of an object in any state, if they are known (OSError)."""
        if (file := entry.file) is not None:
            overlay, sums = file.overlay, _ALL.unpack(file.table)
        else:
            try:
                with opened(self._disk, entry.path) as fd:
                    meta, _ = read_around(self._disk, fd, META_SIZE, META_OFFSET)
                sources = decode_header(entry.oid, self._cluster, meta, strict=True)[1]
            except (FileNotFoundError, CorruptError):
                return None
            overlay, sums = open_overlay(entry.oid, sources), unchecked_table(meta)
        return overlay or Overlay(bytearray(BLOCKS_PER_OBJECT), [], {}), sums

    def uses(self, bases: Iterable[int]) -> dict[int, dict[int, set[int]]]:
        """Return base -> heir -> blocks, for the bases that only known objects need. Blocks."""
        try:
            heirs = {base: self._heirs(base) for base in bases if not self._quarantined.of(base)}
            layouts = {heir: self._layout(heir) for heir in set().union(*heirs.values())}
        except OSError as error:
            raise read_error(error, "heirs") from error
        known = {heir: layout[0] for heir, layout in layouts.items() if layout is not None}
        return {
            base: {heir.oid: blocks for heir in some if (blocks := known[heir].inherited(base))}
            for base, some in heirs.items()
            if known.keys() >= set(some)
        }

    # -- trimming ---------------------------------------------------------------------------

    def survey(self, base: int, group: Group) -> Survey | None:
        """Find what is needed of a retired base; None: as much as at its last trim. Blocks."""
        size, is_trimmed = self._retired.size(base)
        try:
            found = Survey(base, group, self._heirs(base), self._quarantined.of(base))
            found.needed = self._quarantined.needed(base)
            for heir in found.heirs:
                layout = self._layout(heir)
                blocks = _EVERY_BLOCK if layout is None else layout[0].inherited(base)
                found.needed |= blocks
                if not blocks:
                    found.estranged.append(heir)
                # Mostly the oldest heir needs it all, however many there are.
                if is_trimmed and len(found.needed) == size and not found.estranged:
                    return None
        except OSError as error:
            raise read_error(error, f"heirs of {format_oid(base)}") from error
        return found

    def confirm(self, survey: Survey) -> bool:
        """Return whether a survey still holds, after a flush of everything. Loop only."""
        base = survey.base
        try:
            heirs = self._heirs(base), self._quarantined.of(base)
        except OSError as error:
            raise read_error(error, f"heirs of {format_oid(base)}") from error
        if heirs != (survey.heirs, survey.quarantined) or base in self._catalog:
            return False
        if not self._directory.files.all_pinned().isdisjoint(survey.heirs):
            return False  # A thread changes its sources, and the flush did not wait for that.
        # If it is due again, an heir has changed, and may have been made anew.
        for heir in survey.estranged if base not in self._retired.due else ():
            self._catalog.drop_base(heir, base)
            self._directory.tracker.note_written(survey.group)  # The next heir may pack it now.
        return True

    def trim(self, survey: Survey) -> int:
        """Free what a confirmed survey does not need; return about how many bytes. Blocks.

        Durability: none; each start trims all again.
        """
        self._health.check()
        base, disk = survey.base, self._disk
        before = self._retired.size(base)[0]
        try:
            with opened(disk, retired_path(base, survey.group)) as fd:
                header, _ = read_around(disk, fd, META_SIZE, META_OFFSET)
                # Also if it is removed: a mount on this host may keep it open for a while.
                disk.truncate(fd, OBJECT_SIZE if survey.needed else 0)
                for start, end in ranges(sorted(survey.needed and _EVERY_BLOCK - survey.needed)):
                    self._health.insist(
                        disk.punch, fd, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE
                    )
        except FileNotFoundError:
            self._retired.forget(base)
            return 0
        except OSError as error:
            raise self._health.refuse(error, f"trim of {format_oid(base)}") from error
        if survey.needed:
            self._retired.count(base, len(survey.needed), is_trimmed=True)
        else:
            self.remove(base, survey.group)
        return len(header) + max(0, before - len(survey.needed)) * BLOCK_SIZE

    def remove(self, base: int, group: Group) -> None:
        """Remove a retired base that nobody reads, if it is there. Blocks."""
        try:
            with suppress(FileNotFoundError):
                self._disk.unlink(retired_path(base, group))
        except OSError as error:
            raise self._health.refuse(error, f"removal of {format_oid(base)}") from error
        self._retired.forget(base)

    # -- filling ----------------------------------------------------------------------------

    def lacking(self, oid: int, patch: Patch) -> dict[int, int]:
        """Return block -> base, for the blocks of a patch that a base should have had. Blocks."""
        entry = self._catalog.get(oid)
        try:
            layout = None if entry is None else self._layout(entry)
        except OSError as error:
            raise read_error(error, f"object {format_oid(oid)}") from error
        if layout is None:
            return {}
        (overlay, old), new = layout, _ALL.unpack(patch.table)
        same = (i for i in patch.differs if new[i] and old[i] in (new[i], UNKNOWN_SUM))
        bases = {i: overlay.bases[number - 1] for i in same if (number := overlay.sources[i])}
        return {i: base for i, base in bases.items() if not is_pack(base) and layer_of(base)}

    def fill(
        self, base: int, group: Group, blocks: Mapping[int, Buffer], floor: int = 0
    ) -> set[int]:
        """Write blocks to a base's file, durably; return those that it has now. Blocks.

        If there is no such base, a retired one is made. `floor`: as `SpaceGuard.check`.
        """
        self._health.check()
        entry = self._catalog.get(base)
        if entry is None:
            self._directory.allow_retired()
        sums = {i: block_sum(block) for i, block in blocks.items()}
        try:
            wanted = sums.keys() - self._contested(base, entry, sums)
            if wanted:
                table = _ALL.pack(*(sums.get(i, 0) for i in range(BLOCKS_PER_OBJECT)))
                path = retired_path(base, group) if entry is None else entry.path
                self._quarantined.preserve(base, path, wanted, table)
                self._write(
                    base, path, {i: blocks[i] for i in sorted(wanted)}, entry is None, floor
                )
        except FileNotFoundError:
            return set()
        except OSError as error:
            raise self._health.refuse(error, f"write to {format_oid(base)}") from error
        return wanted

    def _contested(self, base: int, own: StoredObject | None, sums: Mapping[int, int]) -> set[int]:
        """Return the blocks in which the base itself or an heir expects other bytes (OSError)."""
        found: set[int] = set()
        for entry in filter(None, (own, *self._heirs(base))):
            if (layout := self._layout(entry)) is None:
                return set(sums)
            overlay, table = layout
            if entry is own:
                found.update(i for i in sums if overlay.sources[i] or table[i] != sums[i])
            else:
                named = overlay.inherited(base).intersection(sums)
                found.update(i for i in named if table[i] not in (sums[i], UNKNOWN_SUM))
        return found

    def _write(
        self, base: int, path: str, blocks: Mapping[int, Buffer], is_retired: bool, floor: int
    ) -> None:
        disk, space = self._disk, self._directory.space
        try:
            fd = disk.open(path)
        except FileNotFoundError:
            if not is_retired:
                raise
            space.check_inode()
            fd = disk.open(path, create=True)
            self._retired.forget(base)
        try:
            # After a failed sync the kernel calls pages clean that it never wrote (I5).
            disk.drop_cache(fd)
            old, bad = read_around(disk, fd, OBJECT_SIZE, 0)
            there = {i: old[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE] for i in blocks}
            holes = sum(not block.strip(b"\0") for i, block in there.items() if i not in bad)
            if holes:
                space.check(holes * BLOCK_SIZE, floor)
            if is_retired:
                self._health.sync(disk.fsync_dir, path.rpartition("/")[0])
                self._retired.count(base, self._retired.size(base)[0] + holes)
            for start, end in ranges(i for i in blocks if there[i] != bytes(blocks[i])):
                data = b"".join(blocks[i] for i in range(start, end))
                write_all(disk, fd, data, start * BLOCK_SIZE)
            self._health.sync(disk.fdatasync, fd)
        except DiskError:
            disk.drop_cache(fd)  # The next start does that only for marked objects.
            raise
        finally:
            disk.close(fd)

"""Reassembling objects from several offline data directories.

Always holds: the data in `Salvaged` was checked against the newest good copy's table; blocks that
are lost or unverified are listed (storaged.offline.assembly chooses the copies). Packs are
asked last, each once, for the blocks that no object's file has.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.withheld import is_intact, is_tagged, withholds
from storaged.offline.assembly import Assembly, CandidateCopy, is_outdated, ranking
from storaged.offline.offline_directory import OfflineDirectory, StoredCopy
from storaged.offline.pack_decoding import FoundPack
from storaged.offline.stored_copy import describe
from storaged.store.format import UNKNOWN_SUM, ZERO_BLOCK, block_sum


class LocatedCopy(NamedTuple):
    """A copy and the directory that it is in."""

    directory: OfflineDirectory
    copy: StoredCopy


@dataclass(slots=True)
class Salvaged:
    """An object, as far as it could be recovered.

    Attributes:
        blocks: block number -> its data; blocks of zeros are not in it.
        lost: blocks that no copy has intact.
        undecoded: those of `lost` that lie in a pack -> which one, and why it does not give them.
        unverified: blocks in `blocks` that match no table: written after the last flush, or
            damaged, in a copy that is marked dirty.
        outdated: a newer copy is there, and its table is unreadable; or one that differs has
            lost its version; or all of the newest may have lost flushes with their logs; or
            a log names a later flush; or it has withheld blocks (`is_withheld`).
        version: of the copy that won; 0: there is no readable copy.
        changed: when that copy's file was changed last, in seconds since 1970.
        problems: what is wrong with copies that are damaged, one line for each.
        copies: how many there are, readable or not.
    """

    blocks: dict[int, memoryview] = field(default_factory=dict)
    lost: list[int] = field(default_factory=list)
    undecoded: dict[int, str] = field(default_factory=dict)
    unverified: list[int] = field(default_factory=list)
    outdated: bool = False
    version: int = 0
    changed: float = 0.0
    problems: list[str] = field(default_factory=list)
    copies: int = 0
    is_withheld: bool = False

    def content(self) -> bytearray:
        """Return the object's 4 MiB; what is lost reads as zeros."""
        data = bytearray(OBJECT_SIZE)
        for number, block in self.blocks.items():
            data[number * BLOCK_SIZE : (number + 1) * BLOCK_SIZE] = block
        return data


class Salvage:
    """The objects of one cluster, from some of its data directories."""

    def __init__(self, directories: Sequence[OfflineDirectory]) -> None:
        """Raises UsageError if the directories belong to several clusters."""
        clusters = {d.superblock.cluster: d.path for d in directories}
        if len(clusters) > 1:
            text = ", ".join(f"{path} is of {cluster}" for cluster, path in clusters.items())
            raise UsageError(f"the directories belong to different clusters: {text}")
        self.directories = directories

    def oids(self) -> list[int]:
        """Return the ids of all objects of which there is a copy, in order."""
        return sorted({oid for directory in self.directories for oid in directory.oids()})

    def object(self, oid: int) -> Salvaged:
        """Put an object together; `version` is 0 if there is no readable copy."""
        places = [
            LocatedCopy(directory, copy)
            for directory in self.directories
            for copy in directory.copies(oid)
        ]
        is_known = any(p.copy.table and not p.copy.is_guessed for p in places)
        candidates, tables = [], []
        for _, copy in places:
            is_readable = copy.table is not None and not (copy.is_guessed and is_known)
            candidates.append(CandidateCopy(copy.version, copy.lineage, copy.suspect, is_readable))
            tables.append(copy.table if is_readable and _has_vote(copy) else None)
        order = [places[number] for number in ranking(candidates, tables)]
        result = Salvaged(copies=len(places), outdated=is_outdated(candidates))
        result.problems = [_line(p, p.copy.problem) for p in places if p.copy.problem]
        if not order or order[0].copy.table is None:
            return result
        best = order[0]
        undated = (p.copy.unchecked for p in places if any(p.copy.unchecked))
        result.outdated |= any(table != best.copy.table for table in undated)
        newest = (p.copy for p in places if p.copy.version == best.copy.version)
        result.outdated |= all(copy.may_be_behind for copy in newest)
        result.outdated |= any(p.copy.logged > best.copy.version for p in places)
        result.version, result.changed = best.copy.version, best.copy.changed
        table = _completed_table([p.copy for p in order], result)
        self._assemble(order, table, result)
        result.is_withheld = any(
            is_tagged(entry) and withholds(entry, block_sum(result.blocks.get(i, ZERO_BLOCK)))
            for i, entry in enumerate(table)
        )
        result.outdated |= result.is_withheld
        return result

    def _assemble(
        self, order: Sequence[LocatedCopy], table: tuple[int, ...], result: Salvaged
    ) -> None:
        assembly = Assembly(table)
        own: dict[int, memoryview] = {}
        for place in order:
            wanted = assembly.lacking
            if not wanted:
                return
            found = place.directory.blocks(place.copy, wanted)
            taken = assembly.offer({i: block_sum(block) for i, block in found.items()})
            result.blocks |= {i: found[i] for i in taken}
            if place is order[0]:
                own = found
                bad = sorted(set(assembly.lacking).difference(place.copy.packed()))
                if bad and not place.copy.suspect:
                    result.problems.append(_line(place, _blocks(bad)))
        reasons = self._decode(order, table, assembly, own, result)
        if order[0].copy.suspect:
            result.unverified = [i for i in assembly.lacking if i in own]
            result.blocks |= {i: own[i] for i in result.unverified}
        result.lost = [i for i in assembly.lacking if i not in result.blocks]
        result.undecoded = {i: reasons[i] for i in result.lost if i in reasons}

    def _decode(
        self,
        order: Sequence[LocatedCopy],
        table: tuple[int, ...],
        assembly: Assembly,
        own: dict[int, memoryview],
        result: Salvaged,
    ) -> dict[int, str]:
        """Offer the packs that any copy names; return why they do not give a packed block.

        Adds to `own` what a suspect winner has in packs, whatever its table says.
        """
        best = order[0].copy
        named = [(place.copy, place.copy.packed()) for place in order]
        doubted = best.packed() if best.suspect else {}
        groups = {pack: copy.pg for copy, packed in named for pack in packed.values()}
        reasons: dict[int, str] = {}
        for id, pg in groups.items():
            lacking = assembly.lacking
            if not lacking:
                break
            found = FoundPack((directory.shards for directory in self.directories), pg, id)
            sums = found.pack.sums if found.pack else None
            fitting = {i for i, each in enumerate(sums or ()) if is_intact(table[i], each)}
            wanted = [i for i in lacking if sums and (i in fitting or doubted.get(i) == id)]
            blocks = {i: memoryview(block) for i, block in found.decode(wanted).items()}
            taken = assembly.offer({i: block_sum(block) for i, block in blocks.items()})
            result.blocks |= {i: blocks[i] for i in taken}
            own |= {i: block for i, block in blocks.items() if doubted.get(i) == id}
            result.problems += found.problems
            if sums and not best.suspect:
                bad = [i for i, pack in named[0][1].items() if pack == id and i not in fitting]
                result.problems += [_line(order[0], _blocks(bad))] * bool(bad)
            for copy, packed in named:
                for i in assembly.lacking:
                    # An outdated copy's pack is not to blame for a block that was written since.
                    if packed.get(i) == id and copy.table and copy.table[i] == table[i]:
                        reasons.setdefault(i, found.why_lost(i, table[i]))
        return reasons


def _has_vote(copy: StoredCopy) -> bool:
    # The header of a new object has the version of its first write, but not yet its blocks.
    return not copy.suspect or bool(copy.blocks and any(copy.table or ()))


def _completed_table(order: Sequence[StoredCopy], result: Salvaged) -> tuple[int, ...]:
    """Return the winner's checksums; those that it has lost, from the next copy that has them."""
    best, table = order[0], order[0].table or ()
    for copy in filter(_has_vote, order[1:]):
        is_equal = copy.version == best.version and not copy.is_guessed
        if UNKNOWN_SUM in table and copy.table and (is_equal or best.problem):
            pairs = zip(table, copy.table, strict=True)
            before, table = table, tuple(b if a == UNKNOWN_SUM else a for a, b in pairs)
            result.outdated |= table != before and not is_equal
    return table


def _line(place: LocatedCopy, problem: str) -> str:
    return f"{describe(str(place.directory.path / place.copy.path), place.copy.oid)}: {problem}"


def _blocks(numbers: Iterable[int]) -> str:
    some = list(numbers)
    text = ", ".join(map(str, some[:8])) + (", …" if len(some) > 8 else "")
    return f"checksum mismatch in block {text}"

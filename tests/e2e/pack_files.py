"""The packs that data directories store and name, read from their files while daemons run."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from fakes.drive import Drive, answer
from sheepfs.core.errors import CorruptError
from storaged.cold.pack_format import ShardHeader, decode_shard
from storaged.store import superblock
from storaged.store.disk import FileDisk
from storaged.store.format import cluster_hash
from storaged.store.segments.store import OBJECTS, QUARANTINE
from storaged.store.tables import BLOCKS, packed_among


def files_in(directories: Iterable[Path], *parts: str) -> list[Path]:
    """Return the files below these parts of each directory, while others may remove some."""
    return sorted(
        Path(parent, name)
        for directory in directories
        for part in parts
        for parent, _, names in os.walk(directory / part)
        for name in names
    )


def stored_packs(directories: Iterable[Path]) -> dict[int, list[Path]]:
    """Return each pack's shards."""
    packs = defaultdict(list)
    for path in files_in(directories, "packs"):
        packs[int(path.stem, 16)].append(path)
    return dict(packs)


def _cluster(directory: Path) -> int:
    return cluster_hash(superblock.read(FileDisk(directory)).cluster)


def named_packs(directories: Sequence[Path], part: str = "objects") -> set[int]:
    """Return the packs that objects, or the copies in quarantine, name."""
    packs: set[int] = set()
    for drive in map(Drive, directories):
        if drive.has_segments:
            packs |= drive._look(lambda view: _packs_in(view, part))
    return packs


def _packs_in(view, part):
    stats = answer(view.list, OBJECTS if part == "objects" else QUARANTINE, 1 << 30)
    tables = (view.table_of(stat.name) for stat in stats if stat.packs)
    return {pack for table in tables for pack in packed_among(table, BLOCKS).values()}


def _read(cluster: int, path: Path) -> ShardHeader:
    return decode_shard(cluster, int(path.stem, 16), int(path.suffix[1:]), path.read_bytes())[0]


def incomplete_packs(directories: Sequence[Path]) -> list[str]:
    """Describe the named packs that do not have each of their shards intact."""
    named, stored = named_packs(directories), stored_packs(directories)
    cluster, problems = _cluster(directories[0]), []
    for pack in sorted(named):
        paths = stored.get(pack, [])
        try:
            headers = [_read(cluster, path) for path in paths]
        except (FileNotFoundError, CorruptError) as error:
            problems.append(f"pack {pack:016x}: {error}")
            continue
        if not headers or len({path.suffix for path in paths}) < headers[0].pack.code.shards:
            problems.append(f"pack {pack:016x} has only the shards {[*map(str, paths)]}")
    return problems


def unnamed_packs(directories: Sequence[Path]) -> list[str]:
    """Describe the stored packs that no object names, not even one in quarantine."""
    stored = stored_packs(directories)
    named = named_packs(directories) | named_packs(directories, "quarantine")
    return [f"nothing names {stored[pack][0]}" for pack in sorted(stored.keys() - named)]

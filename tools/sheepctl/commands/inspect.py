"""The command `sheepctl inspect DATA_DIR`: what a stopped daemon's directory holds."""

from __future__ import annotations

import json
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from sheepctl.output import complain, print_facts, print_json, print_table
from sheepctl.progress_bar import progress
from sheepfs.admin.base.text import excerpt, moment, printable
from sheepfs.admin.transfer.foreign_files import STREAM, check_target, write_file
from sheepfs.core import geometry
from sheepfs.core.errors import ObjectNotFoundError, UsageError
from sheepfs.core.runs import ranges
from sheepfs.core.stripes import is_pack
from sheepfs.runtime.units import format_size
from storaged.offline.offline_directory import OfflineDirectory, StoredCopy
from storaged.offline.salvage import Salvage, Salvaged
from storaged.offline.shard_files import StoredShard
from storaged.offline.stored_copy import describe


@dataclass
class _Layer:
    layer: int
    tag: int
    copies: int
    data: int = 0
    maps: int = 0
    bytes: int = 0
    suspect: int = 0
    damaged: int = 0
    newest: int = 0
    packed_bytes: int = 0

    def count(self, copy: StoredCopy) -> None:
        """Count one more copy."""
        self.maps += geometry.is_map_object(copy.oid)
        self.data += not geometry.is_map_object(copy.oid)
        self.bytes += copy.blocks * geometry.BLOCK_SIZE
        self.packed_bytes += len(copy.packed()) * geometry.BLOCK_SIZE
        self.suspect += copy.suspect
        self.damaged += bool(copy.problem)
        self.newest = max(self.newest, copy.version)


async def inspect(arguments: Namespace) -> int:
    modes = [name for name in ("list", "object", "dump") if getattr(arguments, name)]
    if len(modes) > 1 or (modes and arguments.verify):
        raise UsageError("--verify, --list, --object and --dump cannot be combined")
    with OfflineDirectory.open(Path(arguments.directory)) as directory:
        if arguments.list:
            return _list(directory, arguments.json)
        if arguments.object is not None:
            return _show(directory, _oid(arguments.object), arguments.json)
        if arguments.dump is not None:
            return await _dump(directory, _oid(arguments.dump), arguments)
        return _summary(directory, arguments.verify, arguments.json)


def _oid(text: str) -> int:
    try:
        oid = int(text, 16) if text.isascii() else -1
    except ValueError:
        oid = -1
    if not 0 <= oid < 1 << 64:
        raise UsageError(
            f"object {excerpt(text)}: use its 16 hex digits, as sheepctl inspect --list shows"
        )
    return oid


# -- summary --------------------------------------------------------------------------------


def _summary(directory: OfflineDirectory, verify: bool, as_json: bool) -> int:
    layers, damage = _walk(directory, verify)
    shards = _walk_shards(directory, verify)
    block = directory.superblock
    facts: dict[str, Any] = {
        "directory": str(directory.path),
        "cluster": block.cluster,
        "node": block.node,
        "uuid": block.uuid,
        "format": block.format,
        "clean": directory.clean,
        "marked": len(directory.marked),
        "marks_lost": directory.marks_lost,
        "tokens": len(directory.tokens),
        "tokens_lost": directory.tokens_lost,
        "quarantined": directory.quarantined,
        "unlisted": directory.unlisted,
        "verified": verify,
        "objects": sum(one.data + one.maps for one in layers.values()),
        "bytes": sum(one.bytes for one in layers.values()),
        "layers": [asdict(one) for _, one in sorted(layers.items())],
        "damaged": damage,
        "packed_bytes": sum(one.packed_bytes for one in layers.values()),
        **shards,
    }
    bad = bool(damage or directory.marks_lost or directory.tokens_lost or directory.unlisted)
    bad |= bool(shards["damaged_shards"])
    if as_json:
        print_json(facts)
    else:
        _print_summary(facts)
    return int(bad)


def _walk(
    directory: OfflineDirectory, verify: bool
) -> tuple[dict[int, _Layer], list[dict[str, Any]]]:
    """Read all headers, and all data if asked; return the layers by number, and the damage."""
    layers: dict[int, _Layer] = {}
    damage: list[dict[str, Any]] = []
    oids = directory.oids()
    with progress("verify" if verify else "headers", len(oids), things=True) as moved:
        for oid in oids:
            for copy in directory.copies(oid):
                layer = geometry.layer_of(oid)
                blank = _Layer(layer, geometry.tag_of(layer), geometry.copies_of(layer))
                known = layers.setdefault(layer, blank)
                known.count(copy)
                blocks = directory.verify(copy) if verify and copy.table else []
                problem = copy.problem or "blocks do not match their checksums" * bool(blocks)
                if problem:
                    damage.append(
                        {
                            "object": geometry.format_oid(oid),
                            "path": str(directory.path / copy.path),
                            "problem": problem,
                            "blocks": blocks,
                            "suspect": copy.suspect,
                        }
                    )
            moved(1)
    return layers, damage


def _walk_shards(directory: OfflineDirectory, verify: bool) -> dict[str, Any]:
    """Read the headers of all shards, and their payloads if asked."""
    files = directory.shards
    count, size = sum(1 for _ in files.names()), 0
    damage: list[dict[str, Any]] = []
    if count:
        with progress("shards", count, things=True) as moved:
            for name in files.names():
                shard = files.shard(name) or StoredShard(name, None, "there is no such file")
                size += shard.size
                if problem := shard.problem or (verify and files.verify(name)):
                    place = {"pack": f"{name.pack:016x}", "slot": name.slot}
                    damage.append(place | {"path": str(files.path_of(name)), "problem": problem})
                moved(1)
    return {"shards": count, "shard_bytes": size, "damaged_shards": damage}


def _cold_facts(facts: dict[str, Any]) -> list[tuple[str, str]]:
    if not facts["packed_bytes"] and not facts["shards"]:
        return []
    return [
        ("packed", f"{format_size(facts['packed_bytes'])} of the objects' data"),
        ("shards", f"{facts['shards']}, {format_size(facts['shard_bytes'])}"),
    ]


def _print_summary(facts: dict[str, Any]) -> None:
    node = "none yet" if facts["node"] is None else facts["node"]
    marks = "all: dirty.log is damaged" if facts["marks_lost"] else facts["marked"]
    tokens = "damaged: the daemon will not start" if facts["tokens_lost"] else facts["tokens"]
    print_facts(
        [
            ("cluster", facts["cluster"]),
            ("node", f"{node} ({facts['uuid']})"),
            ("format", facts["format"]),
            ("last stop", "clean" if facts["clean"] else "not clean"),
            ("marked dirty", marks),
            ("fencing tokens", tokens),
            ("quarantine", len(facts["quarantined"])),
            ("objects", f"{facts['objects']}, {format_size(facts['bytes'])} of their own"),
            *_cold_facts(facts),
        ]
    )
    for path, why in facts["unlisted"].items():
        print(printable(f"cannot be read: {path}: {why}"))
    if facts["layers"]:
        print()
        print_table(
            ("LAYER", ">TAG", ">COPIES", ">DATA", ">MAPS", ">SIZE", ">DIRTY", ">DAMAGED"),
            (
                (
                    *(f"{one['layer']:#x}", one["tag"], one["copies"], one["data"], one["maps"]),
                    *(format_size(one["bytes"]), one["suspect"], one["damaged"]),
                )
                for one in facts["layers"]
            ),
        )
    _print_damage(facts)


def _print_damage(facts: dict[str, Any]) -> None:
    is_damaged = facts["damaged"] or facts["damaged_shards"]
    if is_damaged:
        print()
    for one in facts["damaged"]:
        blocks = ", ".join(_runs(one["blocks"]))
        note = " (marked dirty: perhaps only written after the last flush)"
        where = describe(one["path"], int(one["object"], 16))
        print(
            printable(f"damaged: {where}: {one['problem']}" + (blocks and f": {blocks}"))
            + (note if one["suspect"] and blocks else "")
        )
    for one in facts["damaged_shards"]:
        print(printable(f"damaged: {one['path']}: {one['problem']}"))
    if facts["verified"] and not is_damaged:
        print("\nEvery block matches its checksum.")
        if facts["packed_bytes"]:
            print("Packed blocks are verified with their shards: inspect the other nodes too.")


def _runs(numbers: list[int]) -> Iterator[str]:
    for start, end in ranges(numbers):
        yield str(start) if end == start + 1 else f"{start}-{end - 1}"


# -- one line for each object ---------------------------------------------------------------


def _copy_facts(directory: OfflineDirectory, copy: StoredCopy) -> dict[str, Any]:
    packed = copy.packed()
    packs: dict[int, list[int]] = {}
    for block, pack in packed.items():
        packs.setdefault(pack, []).append(block)
    names = () if copy.sources is None else copy.sources.layers
    return {
        "object": geometry.format_oid(copy.oid),
        "kind": "map" if geometry.is_map_object(copy.oid) else "data",
        "layer": geometry.layer_of(copy.oid),
        "index": geometry.index_of(copy.oid),
        "version": copy.version,
        "lineage": copy.lineage,
        "bytes": copy.blocks * geometry.BLOCK_SIZE,
        "bases": [name for name in names if not is_pack(name)],
        "packed_bytes": len(packed) * geometry.BLOCK_SIZE,
        "packs": [{"pack": f"{pack:016x}", "blocks": blocks} for pack, blocks in packs.items()],
        "suspect": copy.suspect,
        "problem": copy.problem,
        "path": str(directory.path / copy.path),
        "changed": copy.changed,
    }


def _list(directory: OfflineDirectory, as_json: bool) -> int:
    """Print the objects as they are read: there may be millions."""
    bad = 0
    write = sys.stdout.write
    if as_json:
        write("[")
    between = ""
    for oid in directory.oids():
        for copy in directory.copies(oid):
            bad += bool(copy.problem)
            facts = _copy_facts(directory, copy)
            if as_json:
                write(between + "\n" + json.dumps(facts))
                between = ","
            else:
                write(printable(_line(facts)) + "\n")
    if as_json:
        write("\n]\n")
    return int(bad > 0)


def _line(facts: dict[str, Any]) -> str:
    notes = ["dirty"] * facts["suspect"]
    notes += [f"{len(facts['bases'])} bases"] * bool(facts["bases"])
    notes += [
        f"{format_size(len(one['blocks']) * geometry.BLOCK_SIZE)} in pack {one['pack']}"
        for one in facts["packs"]
    ]
    notes += [f"DAMAGED: {facts['problem']}"] * bool(facts["problem"])
    return (
        f"{facts['object']}  {facts['kind']:<4}  layer {facts['layer']:#x}  index"
        f" {facts['index']:<8}  version {facts['version']:#x}  {format_size(facts['bytes']):>9}"
        + ("  " + ", ".join(notes) if notes else "")
    )


# -- one object -----------------------------------------------------------------------------


def _salvaged(directory: OfflineDirectory, oid: int) -> Salvaged:
    if oid not in directory:
        missing = geometry.format_oid(oid)
        raise ObjectNotFoundError(f"there is no object {missing} in {directory.path}")
    return Salvage([directory]).object(oid)


def _show(directory: OfflineDirectory, oid: int, as_json: bool) -> int:
    whole = _salvaged(directory, oid)
    files = [_copy_facts(directory, copy) for copy in directory.copies(oid)]
    # One directory is not meant to have enough shards.
    lost = _lost_here(whole)
    bad = bool(lost or whole.unverified or whole.problems)
    if as_json:
        print_json(
            {
                "files": files,
                "data": len(whole.blocks) * geometry.BLOCK_SIZE,
                "lost": lost,
                "undecoded": list(whole.undecoded),
                "outdated": whole.outdated,
                "unverified": whole.unverified,
                "problems": whole.problems,
            }
        )
        return int(bad)
    for facts in files:
        print_facts(
            [
                ("object", facts["object"]),
                ("kind", facts["kind"]),
                ("layer", f"{facts['layer']:#x}"),
                ("index", facts["index"]),
                ("version", f"{facts['version']:#x}"),
                ("lineage", facts["lineage"]),
                ("own data", format_size(facts["bytes"])),
                ("inherits from", ", ".join(f"{b:#x}" for b in facts["bases"]) or "nothing"),
                *(
                    ("packed", f"blocks {', '.join(_runs(one['blocks']))} in pack {one['pack']}")
                    for one in facts["packs"]
                ),
                ("marked dirty", "yes" if facts["suspect"] else "no"),
                ("changed", moment(facts["changed"])),
                ("file", facts["path"]),
            ]
        )
    _tell(whole, print)
    return int(bad)


def _lost_here(whole: Salvaged) -> list[int]:
    return [block for block in whole.lost if block not in whole.undecoded]


def _tell(whole: Salvaged, say: Callable[[str], None]) -> None:
    for problem in whole.problems:
        say(printable(f"damaged: {problem}"))
    if lost := _lost_here(whole):
        say(f"lost blocks: {', '.join(_runs(lost))}")
    for reason, count in Counter(whole.undecoded.values()).items():
        say(f"packed blocks that need shards from other nodes: {count} ({reason})")
    if whole.outdated:
        say("outdated: it may lack flushed writes")
    if whole.unverified:
        runs = ", ".join(_runs(whole.unverified))
        say(f"blocks that match no checksum, taken as they are: {runs}")


async def _dump(directory: OfflineDirectory, oid: int, arguments: Namespace) -> int:
    path = arguments.out
    if path != STREAM:
        check_target(path, arguments.force)
    whole = _salvaged(directory, oid)
    if not whole.version:
        raise ObjectNotFoundError("; ".join(whole.problems))
    await write_file(path, whole.content())
    if arguments.json and path != STREAM:
        print_json(
            {
                "object": geometry.format_oid(oid),
                "file": path,
                "version": whole.version,
                "lost": whole.lost,
                "undecoded": list(whole.undecoded),
                "outdated": whole.outdated,
                "unverified": whole.unverified,
            }
        )
    else:
        _tell(whole, complain)
    # For an outdated object file, 0 is the released exit code.
    is_behind = whole.outdated if directory.superblock.has_segments else whole.is_withheld
    return int(bool(whole.lost or whole.unverified or is_behind))

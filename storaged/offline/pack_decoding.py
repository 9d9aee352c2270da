"""Decoding a pack from whatever shards some data directories have.

Always holds: for each block that is not returned there is a reason.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from storaged.cold import galois
from storaged.cold.page_decoder import PageDecoder, pages_of
from storaged.offline.shard_files import ShardFiles, StoredShard


class FoundPack:
    """The shards of one pack in all directories.

    Attributes:
        pack: None if no shard has a good header.
        problems: one line for each shard that was found damaged.
    """

    def __init__(self, directories: Iterable[ShardFiles], pg: int | None, id: int) -> None:
        """Read the headers of the shards."""
        self._id = id
        found = [(files, shard) for files in directories for shard in files.of_pack(pg, id)]
        self._shards = sorted(found, key=lambda each: each[1].name.slot)
        self.pack = next((shard.header.pack for _, shard in found if shard.header), None)
        self.problems = [
            f"{files.path_of(shard.name)}: {shard.problem}"
            for files, shard in found
            if shard.problem
        ]

    def decode(self, blocks: Collection[int]) -> dict[int, bytes]:
        """Return those of some blocks that the shards give."""
        pack = self.pack
        if pack is None or not blocks:
            return {}
        decoder = PageDecoder(pack, galois.multiply)
        for files, shard in self._shards:
            if sum(not lacking for lacking in decoder.lacking) >= pack.code.data:
                break
            if shard.name.slot < pack.code.shards and decoder.lacking[shard.name.slot]:
                self._add(decoder, files, shard)
        return decoder.blocks(blocks)

    def _add(self, decoder: PageDecoder, files: ShardFiles, shard: StoredShard) -> None:
        pack, slot = decoder.pack, shard.name.slot
        payload = files.unchecked(shard.name, pack.payload_size(slot), pack.header_size(slot))
        if (bad := decoder.add(slot, payload, shard.header)) and shard.header:
            self.problems.append(
                f"{files.path_of(shard.name)}: checksum mismatch in {bad} of its"
                f" {len(pages_of(0, len(payload)))} pages"
            )

    def why_lost(self, block: int, checksum: int) -> str:
        """Return why `decode` did not give a block with this checksum."""
        name, count = f"pack {self._id:016x}", len({s.name.slot for _, s in self._shards})
        if not count:
            return f"{name}: no shard found"
        found = f"{name}: {count} shard{'s' * (count > 1)} found"
        if self.pack is None:
            return f"{found}, but no readable header"
        code = self.pack.code
        if count < code.data:
            return f"{found}, {code.data} of {code.shards} needed"
        if self.pack.sums[block] != checksum:
            return f"{name}: it has other data than the object's table says"
        return f"{found}, but fewer than the {code.data} needed are intact here"

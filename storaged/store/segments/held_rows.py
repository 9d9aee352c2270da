"""Accepted rows that stay out of the log until the data of a large one is durable (S2).

Always holds: they leave in the order of acceptance, but for the writes that a flush takes out.
Such a write passes only rows that change no record of the layers that it reads or changes. So it
builds on none of them, and either order gives the same store (S3).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

from sheepfs.core.geometry import layer_of
from storaged.store.segments.draft import Draft
from storaged.store.segments.effects import ALL_LAYERS
from storaged.store.segments.keys import RECORD, name_in


@dataclass
class Held:
    """A draft, its bytes in the log, and the count of bypassing blocks up to and with its own."""

    draft: Draft
    size: int
    needed: int

    @cached_property
    def layers(self) -> set[int]:
        """Those whose records it changes."""
        return {layer_of(name_in(key)) for key in self.draft.puts if key[0] == RECORD}


def overtake(held: list[Held], layers: Collection[int]) -> tuple[list[Held], int]:
    """Take out what a flush can log now; also return the `needed` of the last that it cannot."""
    if ALL_LAYERS in layers:
        return [], held[-1].needed
    ahead, behind, blocked, needed = [], [], set[int](), 0
    for each in held:
        if not each.layers.isdisjoint(layers):
            bases = each.draft.bases
            if not (bases is None or each.draft.bypassing or blocked & {*each.layers, *bases}):
                ahead.append(each)
                continue
            needed = each.needed
        behind.append(each)
        blocked |= each.layers
    held[:] = behind
    return ahead, needed

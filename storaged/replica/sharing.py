"""What resync and packing need of an engine to keep shared blocks shared (I18, C3).

Always holds: moving a block changes no byte, checksum or version, and its object keeps its age.
All methods raise SheepError, and may then be repeated.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.wire import Buffer
from sheepfs.net.pack_usage import ObjectUse
from storaged.replica.durability import Flushing
from storaged.replica.layouts import Layout
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.store.entry import Place
from storaged.store.format import EMPTY_TABLE
from storaged.store.patch import Patch

Check = Callable[[], None]
"""Raises SheepError if an object must not be changed after all."""
MakeWay = Callable[[int], Awaitable[bool]]
"""Takes a base that lacks blocks of an heir; returns whether it has removed that object."""
AskLayout = Callable[[], Awaitable[Layout]]
"""Asks for the layout of the copy that is the source."""


class BlockSharing(ABC):
    """Where the blocks of this node's objects lie."""

    def __init__(self, local: Local, requests: Requests, durability: Flushing) -> None:
        self._local = local
        self._requests = requests
        self._flush_objects = durability.flush_objects

    # -- resync -----------------------------------------------------------------------------

    async def make_placeholder(self, oid: int, layout: AskLayout) -> bool:
        """Create a held, absent object as a suspect with what it shares; return whether it did."""
        return False

    async def at_hand(self, oid: int, layout: AskLayout) -> tuple[bytes, Layout | None]:
        """Return the checksums of what an absent object need not pull, and the layout it used."""
        return EMPTY_TABLE, None

    @abstractmethod
    async def shared_patch(
        self, oid: int, patch: Patch, layout: AskLayout, first: Layout | None
    ) -> Patch:
        """Return a pulled patch so that it stores nothing twice. `first` is from `at_hand`."""

    @abstractmethod
    async def share(
        self, oid: int, patch: Patch, layout: AskLayout, make_way: MakeWay | None = None
    ) -> None:
        """Let a held object that a patch made whole share the blocks that its original does.

        If that fails, as with a peer of an earlier release, it only takes more space.
        """

    # -- packing ----------------------------------------------------------------------------

    @abstractmethod
    def most_charged(self, oid: int) -> int:
        """Return at least the number of blocks in `charged`, without waiting."""

    @abstractmethod
    async def charged(self, oid: int) -> tuple[dict[int, int], int]:
        """Return block -> checksum of what an object is to pack, and how many blocks that frees."""

    @abstractmethod
    async def changed_at(self, oids: Sequence[int]) -> Mapping[int, float]:
        """Return when objects last changed, in seconds since 1970, as far as is known."""

    @abstractmethod
    async def adopt(self, oid: int, wanted: Mapping[int, Place], check: Check) -> None:
        """Move those of an object's blocks that have the wanted checksums, and free their space.

        Its heirs go first. It forgets the packs that none of its blocks is in.
        Durability: all of it, on return. Ordering: each object is held while it is changed.
        """

    @abstractmethod
    async def move_to_base(
        self, oid: int, base: int, blocks: Mapping[int, Buffer], check: Check
    ) -> set[int]:
        """Let a held object inherit blocks from a base, which gets them if need be; return those.

        They must stem from a common origin: what a client wrote must reach no other object.
        """

    @abstractmethod
    async def has_heirs(self, base: int) -> bool:
        """Return whether an absent object's blocks are still in use."""

    @abstractmethod
    async def uses(self, layers: Collection[int], after: int, count: int) -> list[ObjectUse]:
        """Return what the next objects of some layers have here and in packs."""


def uncounted(use: ObjectUse, error: SheepError) -> ObjectUse:
    """Return the row for an object whose table cannot be read."""
    in_doubt = bool(use.packed) and isinstance(error, RetryableError)
    return use._replace(is_counted=False, in_doubt=in_doubt)

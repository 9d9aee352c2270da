"""What a task may ask of a node's objects. `BaseStore` has what needs no waiting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

import trio

from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
)
from sheepfs.core.wire import Buffer
from storaged.store.base_store import PutAside
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import Place
from storaged.store.format import (
    Sources,
)
from storaged.store.patch import Difference, Patch
from storaged.store.reader import Checked


class Engine(ABC):
    """The operations that wait for the drive.

    They raise ObjectNotFoundError, RecoveringError for a suspect, CorruptError, ShortageError and
    DiskError. Those that need data raise PacksNeededError before they change anything.
    """

    def start(self, nursery: trio.Nursery, turn: Callable[[int], Awaitable[None]]) -> None:  # noqa: B027
        """Start its tasks, if it has any. `turn` waits until so many bytes may be copied."""

    @abstractmethod
    async def read(self, oid: int, offset: int, length: int) -> Sequence[Buffer]:
        """Return verified bytes."""

    @abstractmethod
    async def sums(self, oid: int) -> bytes:
        """Return a good object's table."""

    @abstractmethod
    async def extents(self, oid: int) -> bytes:
        """Return a bitmap of the blocks that hold data."""

    @abstractmethod
    async def layout(self, oid: int) -> Sources:
        """Return the layer or pack that each inherited block is from."""

    @abstractmethod
    async def places(self, oid: int) -> dict[int, Place]:
        """Return where each block with data lies."""

    @abstractmethod
    async def check(self, oid: int) -> Checked:
        """Check all of a good object on the drive."""

    @abstractmethod
    async def withheld(self, oid: int) -> dict[int, int]:
        """Return the withheld blocks, with their real checksums."""

    @abstractmethod
    async def digests(self, oid: int, trusted: Mapping[int, Place] | None = None) -> bytes:
        """Return the checksums of what the drive has; zeros for an absent object.

        With a peer's packed blocks as `trusted`, one in another pack counts as unreadable.
        """

    @abstractmethod
    async def difference(
        self,
        oid: int,
        digests: bytes,
        first: int = 0,
        end: int = BLOCKS_PER_OBJECT,
        salvage: bool = False,
    ) -> Difference:
        """Return what differs from another copy; with `salvage`, damaged blocks are named."""

    @abstractmethod
    async def ballot(self, oid: int) -> Ballot | None:
        """Return what a copy in any state says that it holds; None without a table."""

    @abstractmethod
    async def doubts(self, oid: int, agreed: bytes) -> Doubts | None:
        """Return the blocks that differ from its table, or from a majority's; None if none do."""

    @abstractmethod
    async def vouch(self, oid: int, doubts: Doubts) -> Difference:
        """Return those of a peer's doubted blocks that this copy can vouch for."""

    @abstractmethod
    async def accept_unverified(
        self, oid: int, lineage: int, better: Patch | None, withhold: bool
    ) -> None:
        """Accept a held suspect's data, after a patch and under a new lineage, durably."""

    async def before_patches(self, oids: Sequence[int]) -> None:  # noqa: B027
        """Do once what the patch of each of these objects would have to."""

    @abstractmethod
    async def patch(
        self, oid: int, patch: Patch, floor: Callable[[], int], data_first: bool
    ) -> None:
        """Change or create a held object; `floor` returns what `SpaceGuard.check` takes."""

    @abstractmethod
    async def inventory(
        self, layers: Collection[int] | None, after: int, count: int, charges: bool
    ) -> Sequence[tuple[int, int, int, int]]:
        """Return (id, version, own blocks, blocks of data) of the next objects of some layers.

        With `charges`, the blocks of deleted bases count, so the sum is what the node holds.
        """

    @abstractmethod
    async def put_aside(self) -> list[PutAside]:
        """List the quarantine."""

    @abstractmethod
    async def kept_content(self, oid: int, name: str, was_suspect: bool) -> Difference:
        """Return a copy in quarantine, as the difference to an absent object."""

    @abstractmethod
    async def kept_layout(self, oid: int, name: str) -> Sources:
        """Like `layout`, for a copy in quarantine."""

    async def kept_origins(self, oid: int, name: str) -> Sequence[int]:
        """Like `BaseStore.origins`, for a copy in quarantine."""
        return ()

    @abstractmethod
    async def kept_packs(self, is_wanted: Callable[[int], bool]) -> set[int]:
        """Return the packs that copies of some objects name outside of the catalog."""

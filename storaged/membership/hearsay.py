"""Validating the numbers in requests that only etcd issues: tokens, layers and epochs.

Anybody may connect to a daemon. If it believed every token or cluster map, a single frame could
lock all holders out for good, or lead all mounts elsewhere.

Always holds:
- A token or epoch above those that this node knows is checked with etcd first. While etcd does not
  answer, other nodes are asked: those that this node has connected to itself.
- No object is created in a layer that etcd has not given out. Otherwise the next start would find
  that etcd knows less than the disk, and refuse it as restored from older data.
- Only one call to etcd is under way at a time. It serves all requests that came before it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError, UsageError
from sheepfs.core.fence_table import FenceTable
from sheepfs.core.keys import Keys
from sheepfs.core.records import FencingRecord
from sheepfs.metadata.store import Store
from sheepfs.net.link import Link
from sheepfs.net.object_lists import learn_fences
from sheepfs.net.router import Router
from storaged.net.refusals import Refusals, Refused

log = logging.getLogger(__name__)

ETCD_PATIENCE_S = 0.3
"""How long to wait for etcd before other nodes are asked."""
NODES_PATIENCE_S = 0.7
PAUSE_S = 0.01
"""Between two lookups: a flood of made-up numbers must not flood etcd."""


class _Given(NamedTuple):
    """The highest numbers that etcd may have given out."""

    token: int = 0
    vdi: int = 0
    layer: int = 0
    """Serial."""


class _Look:
    """One lookup, shared by all callers that ask before it begins."""

    def __init__(self) -> None:
        self.over = trio.Event()
        self.succeeded = False


class Lookout:
    """Runs a remote lookup on demand, one at a time.

    Args:
        look: the lookup; raises UnreachableError or ProtocolError if it fails.
        patience_s: how long `ask` waits. A slower lookup continues, for later callers.
    """

    def __init__(self, look: Callable[[], Awaitable[None]], patience_s: float) -> None:
        self._look = look
        self._patience_s = patience_s
        self._next = _Look()
        self._wanted = trio.Event()

    async def run(self) -> None:
        """Run a lookup whenever one is requested, until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            current, self._next = self._next, _Look()
            try:
                await self._look()
                current.succeeded = True
            except (UnreachableError, ProtocolError) as error:
                log.debug("cannot verify a peer's claim: %s", error)
            current.over.set()
            await trio.sleep(PAUSE_S)

    async def ask(self) -> bool:
        """Wait for a lookup that begins after this call; return False on timeout or failure."""
        look = self._next
        self._wanted.set()
        with trio.move_on_after(self._patience_s):
            await look.over.wait()
        return look.succeeded


class Hearsay:
    """Validates the tokens, layers and epochs that requests claim.

    Args:
        refresh_map: takes the map that etcd has. Raises UnreachableError, ProtocolError.
        router: its links lead to the nodes that this node's own map names.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        refresh_map: Callable[[], Awaitable[None]],
        router: Router,
        refusals: Refusals,
    ) -> None:
        self._store = store
        self._keys = keys
        self._router = router
        self._refusals = refusals
        self._given = _Given()
        self._fences = FenceTable()
        """Fences of other nodes, which validated them in the same way."""
        self._numbers = Lookout(self._read_numbers, ETCD_PATIENCE_S)
        self._maps = Lookout(refresh_map, ETCD_PATIENCE_S)
        self._others_fences = Lookout(
            partial(self._ask_nodes, self._learn_fences), NODES_PATIENCE_S
        )
        self._others_maps = Lookout(
            partial(self._ask_nodes, router.feed.catch_up), NODES_PATIENCE_S
        )

    async def run(self) -> None:
        """Ask others when it is needed, until cancelled."""
        async with trio.open_nursery() as nursery:
            for lookout in (self._numbers, self._maps, self._others_fences, self._others_maps):
                nursery.start_soon(lookout.run)

    async def check_token(self, peer: str, vdi: int, token: int) -> None:
        """Check that etcd may have issued this token for a VDI, as the client at `peer` claims.

        Raises:
            UsageError: it has not.
            UnreachableError: it cannot be checked now.
        """
        if self._may_be_given(vdi, token):
            return
        is_certain = await self._numbers.ask()
        if self._may_be_given(vdi, token):
            return
        if is_certain:
            reason = f"etcd has not given out token {token} for disk {vdi}"
            self._refusals.note(Refused.TOKEN, peer, reason)
            raise UsageError(reason)
        await self._others_fences.ask()
        if self._fences.tokens.get(vdi, 0) < token:
            raise UnreachableError(f"cannot verify that etcd has given out token {token}")

    @property
    def last_layer(self) -> int:
        """Serial of the last layer that etcd is known to have given out."""
        return self._given.layer

    async def check_layer(self, peer: str, serial: int) -> None:
        """Check that the client at `peer` may create an object in the layer of this serial.

        While etcd does not answer it may, because the holder of a VDI never waits for etcd (I10).

        Raises:
            UsageError: etcd has not given out its serial.
        """
        is_certain = await self._numbers.ask()
        if serial > self._given.layer:
            if is_certain:
                reason = f"etcd has not given out layer {serial}"
                self._refusals.note(Refused.LAYER, peer, reason)
                raise UsageError(reason)
            self._given = self._given._replace(layer=serial)  # Until the next lookup.

    async def check_epoch(self, peer: str, epoch: int) -> None:
        """Fetch the newest map, because the client at `peer` claims that `epoch` exists.

        Raises:
            UsageError: there is none.
            UnreachableError: it cannot be checked now.
        """
        if epoch <= self._router.map.epoch:
            return
        is_certain = await self._maps.ask()
        if not is_certain:
            await self._others_maps.ask()
        if epoch <= self._router.map.epoch:
            return
        if not is_certain:
            raise UnreachableError(f"cannot verify that etcd has a cluster map of epoch {epoch}")
        reason = f"etcd has no cluster map of epoch {epoch}"
        self._refusals.note(Refused.MAP, peer, reason)
        raise UsageError(reason)

    def _may_be_given(self, vdi: int, token: int) -> bool:
        return token <= self._given.token and vdi <= self._given.vdi

    async def _read_numbers(self) -> None:
        keys = self._keys
        found, counters, revision, _ = await self._store.read([keys.fencing], [keys.counters], 0)
        fencing = FencingRecord.decode(found[0].value) if found else FencingRecord()
        try:
            last = {kv.key: int(kv.value) for kv in counters}
        except ValueError as error:
            raise ProtocolError(f"a counter in etcd is not a number: {error}") from error
        vdi, layer = (last.get(keys.counter(what), 0) for what in ("vdi", "layer"))
        # A forced takeover fences the holder with that holder's token plus one.
        self._given = _Given(fencing.token(revision) + 1, vdi, layer)

    async def _ask_nodes(self, learn: Callable[[Link], Awaitable[None]]) -> None:
        """Ask all linked nodes concurrently."""

        async def ask(link: Link) -> None:
            try:
                await learn(link)
            except SheepError as error:
                log.debug("node %d did not answer: %s", link.node, error)

        with trio.move_on_after(NODES_PATIENCE_S):
            async with trio.open_nursery() as nursery:
                for link in list(self._router.links.values()):
                    nursery.start_soon(ask, link)

    async def _learn_fences(self, link: Link) -> None:
        await learn_fences(link, 0, self._fences, self._fences.learn)

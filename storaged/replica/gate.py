"""The check before every request: are the sender's token and epoch still valid?

Pure: takes the map, the tokens and a request's header, returns a verdict. Keeps I6, I7, I8.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.errors import Status
from sheepfs.core.geometry import pg_of, pool_of
from sheepfs.core.wire import FLAG_READER, Header, Op

_CHANGES = frozenset({Op.WRITE, Op.PUNCH, Op.DELETE})
_READS = frozenset({Op.READ, Op.READS, Op.EXTENTS, Op.SUMS})


class Role(Enum):
    """What this node is for a placement group."""

    SYNC = "sync"
    JOINING = "joining"


class Refusal(Exception):
    """The request must not be carried out; carries the status and a sentence for the reply."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status


def check_token(header: Header, tokens: Mapping[int, int]) -> None:
    """Refuse a holder that another one has replaced. Token 0 claims nothing (plain readers)."""
    if header.token and header.token < tokens.get(header.vdi, 0):
        raise Refusal(
            Status.FENCED,
            f"disk {header.vdi} was taken over: token {header.token} is older than"
            f" {tokens[header.vdi]}",
        )


def check_write_token(header: Header, tokens: Mapping[int, int]) -> None:
    """Like `check_token`, and a writer must have one."""
    if not header.token:
        raise Refusal(Status.BAD_REQUEST, "a write needs the token of an attach")
    check_token(header, tokens)


class Gate:
    """This node's roles in the placement groups, by the newest map: looked up for every request.

    `is_known`: the map is about this run (`incarnation`). While it names a former one, nothing
    passes: a restarted node must not act on what the map says of its former self (I8).

    `peering`: groups that serve nothing yet (storaged.recovery.peering).
    `serving`: groups in which a holder has used this node as a `sync` member in this epoch, so that
    further requests of that epoch pass as `SYNC`.
    `on_refused_use` is called when only a group's mark in the map holds up a request.
    `on_map` is called before a new map takes effect.
    """

    def __init__(self, node: int, incarnation: int) -> None:
        self.node = node
        self.incarnation = incarnation
        self.peering: set[tuple[int, int]] = set()
        self.on_refused_use: Callable[[tuple[int, int]], None] = lambda group: None
        self.on_map: Callable[[], None] = lambda: None
        self.set_map(ClusterMap(0, ""))

    def set_map(self, cluster_map: ClusterMap) -> None:
        """Take a newer map."""
        self.on_map()
        self.map = cluster_map
        self._epoch = cluster_map.epoch
        self.serving: set[tuple[int, int]] = set()
        known = cluster_map.nodes.get(self.node)
        self.is_known = known is not None and known.incarnation == self.incarnation
        self._groups: dict[int, dict[int, tuple[int, Role | None, bool]]] = {
            pool: {} for pool in cluster_map.pools
        }
        """Filled as requests come: a node sees few of a large cluster's groups."""

    def set_incarnation(self, incarnation: int) -> None:
        """Say which run this is, once it has announced itself."""
        self.incarnation = incarnation
        self.set_map(self.map)

    def check(self, header: Header) -> Role:
        """Return this node's role for the request's placement group, or refuse.

        Raises:
            Refusal: STALE_EPOCH when the group changed after the sender's epoch; BUSY when the
                sender knows a newer map than this node (it must see that one first), or this run
                is not in the map yet; NOT_MEMBER; BAD_REQUEST for a group that is not there.
        """
        epoch = header.epoch
        if not self.is_known:
            raise Refusal(Status.BUSY, "this node has just started and is not in the map")
        if epoch > self._epoch:
            raise Refusal(Status.BUSY, f"this node only knows epoch {self._epoch}")
        try:
            changed, role, is_used = self._groups[header.pool][header.pg]
        except KeyError:
            changed, role, is_used = self._look_up(header.pool, header.pg)
        if epoch < changed:
            raise Refusal(Status.STALE_EPOCH, f"group {header.pg} changed in epoch {changed}")
        if role is None:
            raise Refusal(Status.NOT_MEMBER, f"this node is not a member of group {header.pg}")
        if not is_used:
            group = header.pool, header.pg
            if group in self.peering:
                raise Refusal(Status.BUSY, "this node compares its copies with the others'")
            if group in self.map.unwritten:
                self._check_unwritten(header, role)
            elif role is Role.SYNC and header.token and not header.flags & FLAG_READER:
                self._groups[header.pool][header.pg] = changed, role, True
                self.serving.add(group)
        return role

    def passes_as_joining(self, pool: int, pg: int) -> bool:
        """Return whether `check` has met a group, and lets changes in this epoch pass: JOINING."""
        _, role, _ = self._groups.get(pool, {}).get(pg, (0, None, False))
        group = pool, pg
        return role is Role.JOINING and not (group in self.peering or group in self.map.unwritten)

    def _look_up(self, pool: int, pg: int) -> tuple[int, Role | None, bool]:
        groups = self.map.pools.get(pool, ())
        if pg >= len(groups):
            raise Refusal(Status.BAD_REQUEST, f"there is no group {pg} in pool {pool}") from None
        found = self._groups[pool][pg] = groups[pg].changed, _role_of(groups[pg], self.node), False
        return found

    def _check_unwritten(self, header: Header, role: Role) -> None:
        """Keep a group's mark true (sheepfs.core.unwritten)."""
        group = header.pool, header.pg
        mark = self.map.unwritten[group]
        # A holder sends STAT before a flush, and to settle a write whose outcome is unknown. A
        # member that left earlier may lack the flushed write, or have applied the unknown one.
        is_holders = header.token and not header.flags & FLAG_READER
        is_change = header.op in _CHANGES or (header.op == Op.STAT and is_holders and mark.earlier)
        if header.op == Op.STAT and not header.oid and not is_change:
            if mark.nodes:
                raise Refusal(Status.BUSY, "no lease: a former member may have replaced this node")
            return
        # A holder also relies on the versions that it is told. Joining nodes have no token.
        is_read = header.op in _READS or header.token
        if is_change or (is_read and not mark.is_final):
            if role is Role.SYNC:
                self.on_refused_use(group)
            raise Refusal(Status.BUSY, "the map has yet to record that this group is in use")

    def check_sync(self, header: Header) -> None:
        """Like `check`, and only a member that has everything passes."""
        if self.check(header) is not Role.SYNC:
            raise Refusal(Status.NOT_MEMBER, "this node has not resynced yet")

    def may_read_map(self, oid: int) -> bool:
        """Return whether this node, as a `sync` member, may use its own copy of a map object."""
        group = self.place_of(oid)
        if not self.is_known or group in self.peering:
            return False
        if not (is_final := self.map.mark(*group).is_final):
            self.on_refused_use(group)
        return is_final

    def check_object(self, header: Header) -> None:
        """Refuse an object that is not of the group that the request names."""
        pool = pool_of(header.oid)
        if pool != header.pool or self.place_of(header.oid) != (pool, header.pg):
            raise Refusal(
                Status.BAD_REQUEST,
                f"object {header.oid:016x} is not of group {header.pg} of pool {header.pool}",
            )

    def place_of(self, oid: int) -> tuple[int, int]:
        """Return an object's pool and placement group; group 0 if there is no such pool."""
        pool = pool_of(oid)
        return pool, pg_of(oid, len(self.map.pools.get(pool, ())) or 1)

    def group_of(self, oid: int) -> PlacementGroup:
        """Return the members of an object's placement group."""
        pool, pg = self.place_of(oid)
        return self.map.pools[pool][pg]

    def sync_members(self, pool: int, pg: int) -> tuple[int, ...]:
        """Return a group's members that have everything; none while this run cannot tell."""
        if (pool, pg) in self.peering:
            return ()
        groups = self.map.pools.get(pool, ())
        return groups[pg].sync if self.is_known and pg < len(groups) else ()


def _role_of(group: PlacementGroup, node: int) -> Role | None:
    if node in group.sync:
        return Role.SYNC
    return Role.JOINING if node in group.joining else None

"""Timelines: telling the cluster after a recovery from the one that may still run elsewhere. Pure.

A recovery cannot tell dead hosts from hosts that are cut off. So it begins a new *timeline*, which
has the writes of its parent up to some epoch, and none after that.

Always holds (I19):
- Two epochs are compared only if one of them is at most `shared_epoch`.
- A drive with writes that a timeline lacks takes no part in it, until an operator gives them up.
Source: docs/internals/timelines.md. tests/unit/sheepfs/core/test_timeline_model.py checks these
rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Any, NamedTuple

from sheepfs.core.counters import COUNTERS

FORMAT = 1
EVERY_EPOCH = 1 << 63
KEPT_TERMS = 16
UNKNOWN = "?"
"""Stands for the id of a timeline whose nodes refuse to talk to this host."""
MEMBER, OLDER_ETCD, EXPORT = "member", "etcd", "export"
"""The kinds of `Origin`."""


class Numbers(NamedTuple):
    """One value for each kind of number that must never be issued twice (I4)."""

    epoch: int = 0
    token: int = 0
    generation: int = 0
    layer: int = 0
    vdi: int = 0
    node: int = 0

    def at_least(self, other: Numbers) -> Numbers:
        """Return the higher value of each kind."""
        return Numbers(*map(max, self, other))


class Origin(NamedTuple):
    """The metadata with which a timeline began.

    Attributes:
        timeline: the id of the timeline that the metadata was from.
        position: see `Export.position`.
        names: see `names_digest`.
    """

    kind: str = EXPORT
    timeline: str = ""
    position: int = 0
    names: str = ""


class Timeline(NamedTuple):
    """What one recovery began.

    Attributes:
        id: random.
        fork_epoch: the last epoch of its parent whose writes it has.
        first: where its own numbers begin.
        began: in seconds since 1970, for people only.
    """

    id: str
    fork_epoch: int
    first: Numbers = Numbers()
    origin: Origin = Origin()
    began: float = 0.0


Chain = tuple[Timeline, ...]
"""A timeline after its ancestors. A cluster's original timeline has no entry, and the id ""."""


def encode_chain(chain: Chain) -> list[Any]:
    """Return the JSON of a chain."""
    return [FORMAT, *chain]


def parse_chain(content: Any) -> Chain:
    """Undo `encode_chain`; None is the original timeline. Raises one of MALFORMED."""
    number, *rows = content or [FORMAT]
    if number != FORMAT:
        raise ValueError(f"timelines of format {number}; this version knows {FORMAT}")
    return tuple(_parse_row(*row) for row in rows)


def _parse_row(name: Any, fork_epoch: Any, first: Any, source: Any, began: Any) -> Timeline:
    kind, parent, position, names = source
    origin = Origin(str(kind), str(parent), int(position), str(names))
    return Timeline(str(name), int(fork_epoch), Numbers(*map(int, first)), origin, float(began))


def id_of(chain: Chain) -> str:
    """Return the id of a chain's newest timeline."""
    return chain[-1].id if chain else ""


def describe(timeline: str) -> str:
    """Name a timeline for people, by its id."""
    names = {"": "the original timeline", UNKNOWN: "another timeline"}
    return names.get(timeline, f"timeline {timeline[:8]}")


def descends(chain: Chain, ancestors: Chain) -> bool:
    """Return whether a chain begins with all timelines of another."""
    return _ids(chain[: len(ancestors)]) == _ids(ancestors)


def _ids(chain: Iterable[Timeline]) -> list[str]:
    return [timeline.id for timeline in chain]


def forks(one: Chain, other: Chain) -> list[Timeline]:
    """Return the first timeline of each chain that the other chain does not have."""
    while one and other and one[0].id == other[0].id:
        one, other = one[1:], other[1:]
    return [*one[:1], *other[:1]]


def shared_epoch(one: Chain, other: Chain) -> int:
    """Return up to which epoch two chains have the same past."""
    return min((timeline.fork_epoch for timeline in forks(one, other)), default=EVERY_EPOCH)


class Term(NamedTuple):
    """The maps of one leader, from `epoch` on.

    Attributes:
        leader: its incarnation.
        token, layer: the last that etcd had issued when the term began.
    """

    epoch: int
    leader: int
    token: int = 0
    layer: int = 0


class Past(NamedTuple):
    """What a drive has been through.

    Attributes:
        epoch: the last in which it was served.
        written: no object on it has changed after this epoch.
        terms: those of its saved map.
    """

    chain: Chain
    epoch: int
    written: int
    terms: tuple[Term, ...] = ()


def seen_from(drive: Past, other: Past) -> Past:
    """Return a drive's past, as a timeline of its own from where the two had different leaders.

    That happens if a node which knows nothing newer leads on an etcd that was rolled back. It
    issues the lost epochs a second time, and no recovery has marked that fork.
    """
    common = min(drive.epoch, other.epoch, shared_epoch(drive.chain, other.chain))
    own, theirs = ([t for t in past.terms if t.epoch <= common] for past in (drive, other))
    if not own or not theirs or own[-1] == theirs[-1]:
        return drive
    # Each list may have dropped older terms that the other still has.
    last_equal = max((term.epoch for term in set(own) & set(theirs)), default=0)
    apart = [term for term in (*own, *theirs) if term.epoch > last_equal]
    epoch, _, token, layer = (min(column) for column in zip(*apart, strict=True))
    # No numbers were skipped. So any generation may be from this side, and node ids are kept.
    first = Numbers(epoch, token, generation=0, layer=layer, node=COUNTERS["node"].last)
    side = Timeline(f"{own[-1].leader:x}", epoch - 1, first, Origin(position=token))
    earlier = (timeline for timeline in drive.chain if timeline.first.epoch < epoch)
    return drive._replace(chain=(*earlier, side))


class Verdict(Enum):
    """What becomes of a drive that starts."""

    JOINS = auto()
    """It is on this timeline, or has merely fallen behind."""
    EXTENDS = auto()
    """The timeline has served nothing yet, and takes over all of the drive's past."""
    REWINDS = auto()
    """It was served elsewhere, but not written. It forgets the numbers that it saw there."""
    DIVERGED = auto()
    """It has writes that this timeline lacks."""


def judge(drive: Past, chain: Chain, *, is_open: bool, is_first: bool) -> Verdict:
    """Compare a drive with the timeline that etcd is on.

    Args:
        is_open: that timeline is still collecting the drives' cluster maps.
        is_first: it has taken over no drive's past yet. The first drive may be on a later timeline
            than the metadata, as when a restore is repeated with the same export.
    """
    parents = chain[:-1]
    if chain and is_open and descends(drive.chain, parents) and id_of(drive.chain) != id_of(chain):
        if len(drive.chain) == len(parents):
            return Verdict.EXTENDS
        if is_first and chain[-1].fork_epoch <= shared_epoch(drive.chain, parents):
            return Verdict.EXTENDS
    shared = shared_epoch(drive.chain, chain)
    if drive.written > shared:
        return Verdict.DIVERGED
    if drive.epoch > shared or not descends(chain, drive.chain):
        return Verdict.REWINDS
    return Verdict.JOINS


def extended(chain: Chain, drive: Past) -> Chain:
    """Return a chain after the verdict EXTENDS."""
    own = chain[-1]
    # A drive may have saved an entry while that was still open, so etcd's entries count.
    parents = (*chain[:-1], *drive.chain[len(chain) - 1 :])
    return (*parents, own._replace(fork_epoch=max(own.fork_epoch, drive.epoch)))


def rewound(drive: Past, chain: Chain) -> Past:
    """Return a drive's past once it has forgotten all that a timeline lacks."""
    shared = shared_epoch(drive.chain, chain)
    return Past(chain, min(drive.epoch, shared), min(drive.written, shared))

"""Identities of etcd members, to detect endpoints that lead to separate clusters.

Debian starts etcd at installation as a cluster of one. Three hosts then have three etcds, all with
the same ids, because etcd derives them from identical settings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sheepfs.core.errors import UnreachableError

RUNBOOK = "docs/operation/runbooks/lost-etcd.md"
FAST_SYNC_S = 0.128
"""The first bound in etcd's histogram of syncs that is above its heartbeat interval of 100 ms."""


class SeparateError(UnreachableError):
    """Endpoints lead to several etcd clusters: there is no store until somebody repairs that."""


class Identity(NamedTuple):
    """What a member says of itself, read at the latest state of its cluster."""

    cluster: int
    member: int
    revision: int
    members: Mapping[int, str]
    """Id -> name, of all members that it knows; empty if it does not tell this program."""

    def knows(self, other: Identity) -> bool:
        """Return whether another one is a member of this one's cluster, to its knowledge."""
        return self.cluster == other.cluster and other.member in self.members


class EtcdMember(NamedTuple):
    """A member, as the others know it.

    Attributes:
        hosts: where clients reach it: addresses or names.
        answers: whether it did just now.
        is_asked: False if it is not among the endpoints; it then counts as not answering.
        alarms: that it has raised, by etcd's names: NOSPACE, CORRUPT.
        size_bytes, quota_bytes: of its database; 0 if unknown.
        open_files, most_files: its file descriptors, and their limit; 0 if unknown.
        differs: its data is not that of most members that answer.
        syncs, fast_syncs: of its log since its start: all, and those within `FAST_SYNC_S`.
    """

    name: str
    hosts: tuple[str, ...]
    answers: bool
    is_asked: bool = True
    alarms: tuple[str, ...] = ()
    size_bytes: int = 0
    quota_bytes: int = 0
    open_files: int = 0
    most_files: int = 0
    differs: bool = False
    syncs: int = 0
    fast_syncs: int = 0

    @property
    def is_usable(self) -> bool:
        """Whether programs could rely on it if another member stopped."""
        return self.answers and not self.differs


def describe_difference(odd: Iterable[str], *, others_agree: bool) -> str:
    """Name the members whose data differs, and say what to do."""
    names = ", ".join(odd)
    if others_agree:
        return (
            f"etcd's members differ: the data on {names} is not what the others have. Run there:"
            " sheepctl metadata rejoin"
        )
    return (
        f"etcd's members differ: {names} disagree, and no majority shows which is right. Start the"
        f" other members, or see {RUNBOOK}"
    )


def describe(found: Mapping[str, Identity]) -> str:
    """Return what is wrong with endpoints that lead to several clusters, and what to do."""
    clusters = "; ".join(
        f"{endpoint} leads to {', '.join(sorted(identity.members.values())) or 'its own'}"
        for endpoint, identity in found.items()
    )
    return (
        f"these are separate etcd clusters, not one: {clusters}. Debian starts etcd as a cluster of"
        " its own when it is installed. Keep the one that has your data, and let the other hosts"
        ' join it: see "Merge separate etcd clusters" in docs/operation/metadata.md'
    )

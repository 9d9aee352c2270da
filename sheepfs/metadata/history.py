"""Detecting an etcd rollback: it was restored from older data, or replaced.

Always holds: a rolled-back etcd is not used until an operator vouches for it. It would give out
ids, tokens and epochs a second time. `sheepctl metadata import` and `accept` prevent that: both
raise the base of `fencing` above all earlier revisions.

A lower revision reveals a rollback, but a higher one proves nothing: etcd's recovery guide advises
`--bump-revision`. So transactions also rewrite the key `LAST_WRITE`, whose version counts them.
Nothing deletes that key, and neither a bump nor a compaction changes its version.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

from sheepfs.core.errors import ProtocolError, UnreachableError
from sheepfs.core.kv import Transaction
from sheepfs.core.records import FencingRecord
from sheepfs.core.restore import COMPARE
from sheepfs.core.seen import LastWrite
from sheepfs.core.timeline import describe
from sheepfs.metadata.outcomes import MARKS, marks_of

log = logging.getLogger(__name__)

LOOK_EVERY_S = 1.0
REMIND_S = 300.0
"""A store that went back is logged this often (I12)."""
LAST_WRITE = marks_of("mount") + "last-write"
"""Among the marks of mounts, because every role that writes at all may already write there."""
_UNCOUNTED = re.compile(f"{MARKS}|/sheepfs/[^/]+/(curves/|reserved/(activity|stalls)/|trash-ages$)")
"""Keys whose loss does no harm. They are rewritten often, which must not wake the nodes."""


def is_counted(txn: Transaction) -> bool:
    """Return whether a transaction has to rewrite `LAST_WRITE`."""
    return not all(_UNCOUNTED.match(change.key) for change in txn.changes)


class WentBackError(UnreachableError):
    """The store has forgotten changes: it counts as unreachable until an operator acts."""


class Known(NamedTuple):
    """What was known of a store when a request was sent."""

    base: int = 0
    revision: int = 0
    last_write: LastWrite = LastWrite()
    checked: int = 0
    """The revision up to which `last_write` is known to be the last."""


class History:
    """The highest revision and the last write that any member of a store has reported."""

    def __init__(self) -> None:
        self.known = Known()
        self.timeline: str | None = None
        """The timeline that the program stays on; None: it takes any."""
        self.lock = threading.Lock()


class RevisionGuard:
    """Detects the rollback of one etcd member. Thread-safe.

    A reply must not have a lower revision than any reply that came before its request was sent.

    Args:
        what: the member, for messages.
        history: of its store; the members share it.
    """

    def __init__(self, what: str, history: History | None = None) -> None:
        self._what = what
        self._history = history or History()
        self._lock = self._history.lock
        self._reason = ""
        self._lost_at = 0
        """The base at which it went back; a higher one vouches for it."""
        self._reminded = 0.0
        self._looked = 0.0
        self._elsewhere = ""
        """Why its timeline was last refused."""
        self._elsewhere_until = 0.0

    @property
    def known(self) -> Known:
        """What is known so far; to be read before a request is sent."""
        return self._history.known

    @property
    def went_back(self) -> bool:
        """Whether the member went back, and nobody has vouched for it since."""
        return bool(self._reason)

    def may_look(self) -> bool:
        """Return whether it is time to recheck whether the member is vouched for."""
        with self._lock:
            now = time.monotonic()
            is_due = now >= self._looked + LOOK_EVERY_S
            if is_due:
                self._looked = now
        return is_due

    def check_timeline(self, fencing: FencingRecord, revision: int) -> None:
        """Move on to the member's timeline, if that has all that this program has seen (I19).

        Args:
            revision: at which the member has this `fencing`.

        Raises:
            WentBackError: it has not. The refusal lasts only `LOOK_EVERY_S`, since it may rejoin.
        """
        with self._lock:
            own, known = self._history.timeline, self._history.known
            if own is None or own == fencing.timeline:
                return
            has_all = known.base + known.last_write.revision <= fencing.parent_position
            # The position of a store that went back proves nothing, as it may have grown again.
            # A store that has not reached it got its metadata from elsewhere, by an import.
            is_credible = not self._reason or known.base + revision < fencing.parent_position
            if fencing.timeline and fencing.parent == own and has_all and is_credible:
                self._history.timeline = fencing.timeline
                return
        self._elsewhere = (
            f"{self._what} is on {describe(fencing.timeline)}, which lacks changes that this"
            f" program has seen on {describe(own)}. See: sheepctl metadata status"
        )
        self._elsewhere_until = time.monotonic() + LOOK_EVERY_S
        raise WentBackError(self._elsewhere)

    def repeat_recent_refusal(self) -> None:
        """Raise WentBackError if `check_timeline` has just refused the member.

        Each new check needs a new connection. One for each try of each call would keep a node
        so busy that it answers its clients late.
        """
        if time.monotonic() < self._elsewhere_until:
            raise WentBackError(self._elsewhere)

    def look(self, base: int, revision: int, known: Known) -> None:
        """Check a revision as `note` does, knowing the base of `fencing` at that revision.

        Raises:
            WentBackError: the revision is too low, and no higher base makes up for it.
        """
        with self._lock:
            latest = self._history.known
            if base > latest.base and base + revision >= latest.base + latest.revision:
                self._history.known = latest = Known(base, revision)
            if self._reason and base == latest.base > self._lost_at:
                log.warning("%s went back and was accepted: using it again", self._what)
                self._reason = ""
        self.note(revision, known)

    def go_with(self, other: RevisionGuard) -> None:
        """Treat this member as the other one, which belongs to the same etcd cluster.

        Raises:
            WentBackError: the other one went back.
        """
        with self._lock:
            self._reason, self._lost_at = other._reason, other._lost_at
        self.check()

    def forgive(self) -> None:
        """Use the member again: it has joined the etcd cluster in use."""
        self._reason = ""

    def check(self) -> None:
        """Raise WentBackError if the member went back."""
        if self._reason:
            with self._lock:
                now = time.monotonic()
                is_due = now >= self._reminded + REMIND_S
                if is_due:
                    self._reminded = now
            if is_due:
                log.error("%s", self._reason)
            raise WentBackError(self._reason)

    def note(self, revision: int, known: Known) -> None:
        """Check the revision of a reply.

        Args:
            known: what was known when the request was sent.

        Raises:
            WentBackError: the revision is lower than that.
        """
        with self._lock:
            latest = self._history.known
            if known.base != latest.base or self._reason:
                pass  # An operator has vouched for it meanwhile, or it is not used anyway.
            elif revision > latest.revision:
                self._history.known = latest._replace(revision=revision)
            elif revision < known.revision:
                self._refuse(f"went back from revision {known.revision} to {revision}")
        self.check()

    def note_write(self, found: LastWrite, revision: int, known: Known) -> None:
        """Check the last write that the member had at a revision.

        Args:
            known: what was known when the request was sent.

        Raises:
            WentBackError: the member lacks the last write that was known then.
        """
        with self._lock:
            latest = self._history.known
            if known.base != latest.base or self._reason:
                pass  # As in `note`.
            elif found.may_follow(known.last_write):
                self._history.known = latest._replace(
                    last_write=max(latest.last_write, found), checked=max(latest.checked, revision)
                )
            else:
                self._refuse(f"has lost the write of revision {known.last_write.revision}")
        self.check()

    def _refuse(self, finding: str) -> None:
        self._reason, self._lost_at = _reason(self._what, finding), self._history.known.base


def _reason(what: str, finding: str) -> str:
    return (
        f"{what} {finding}: it was restored from older data, so sheepfs no longer writes to it."
        f" {COMPARE}"
    )


class _HasValue(Protocol):
    """A key as a store gave it."""

    @property
    def value(self) -> bytes:
        """What it holds."""
        ...


def base_of(found: Iterable[_HasValue]) -> int:
    """Return the base of the `fencing` record in `found`; 0 if it is missing or unreadable."""
    return fencing_of(found).base


def fencing_of(found: Iterable[_HasValue]) -> FencingRecord:
    """Return the `fencing` record in `found`; an empty one if it is missing or unreadable."""
    for kv in found:
        with suppress(ProtocolError):
            return FencingRecord.decode(kv.value)
    return FencingRecord()

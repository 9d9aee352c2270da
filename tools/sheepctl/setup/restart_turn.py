"""The turn to restart programs, which one host of a cluster has at a time.

Always holds: a host keeps the turn if its command fails or is killed, because systemd may still be
restarting, or the new code may be broken. Only that host's next run or the lease's end frees it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from sheepfs.api.session import Session
from sheepfs.core.records import Record
from sheepfs.metadata.transactions import Draft

RESTART = "host restart"


@dataclass(frozen=True, slots=True)
class TurnRecord(Record):
    """`reserved/restart`, leased: the host whose turn it is.

    Attributes:
        units: those that it has begun to restart, separated by spaces.
        failure: why its command has ended early.
        machine: tells apart hosts that have the same name.
        command: `drive encrypt` takes the turn too, because it stops a node.
    """

    host: str
    units: str = ""
    failure: str = ""
    machine: str = ""
    command: str = RESTART

    @property
    def unfinished(self) -> str:
        """Why others must wait."""
        return f"`sheepctl {self.command}` on {self.host} has not finished"


class Turn:
    """One host's access to the turn. Each method may raise NO_ANSWER, and can be repeated.

    Args:
        lasts_s: how long the turn outlives its last change.
    """

    def __init__(
        self, session: Session, host: str, machine: str, lasts_s: float, command: str = RESTART
    ) -> None:
        self._store = session.store
        self._records = session.catalog.records
        self._key = session.keys.restart_turn
        self._lasts_s = round(lasts_s)
        self._mine = TurnRecord(host, machine=machine, command=command)

    def is_mine(self, turn: TurnRecord) -> bool:
        """Return whether this host has that turn."""
        return (turn.host, turn.machine) == (self._mine.host, self._mine.machine)

    async def holder(self) -> TurnRecord | None:
        """Return whose turn it is."""
        return await self._records.get(self._key, TurnRecord)

    async def take(self, units: Sequence[str] = ()) -> bool:
        """Take or prolong the turn, in order to restart these units. False: another host has it."""
        lease = await self._store.grant(self._lasts_s)

        async def decide(draft: Draft) -> bool:
            found = await draft.get(self._key, TurnRecord) or self._mine
            if not self.is_mine(found):
                return False
            begun = " ".join(sorted({*found.units.split(), *units}))
            draft.put(self._key, replace(found, units=begun, failure=""), lease)
            return True

        return await self._records.commit(decide)

    async def end(self, failure: str = "") -> None:
        """Free this host's turn. If it has restarted anything, a failure is recorded instead."""
        lease = await self._store.grant(self._lasts_s) if failure else 0

        async def decide(draft: Draft) -> None:
            found = await draft.get(self._key, TurnRecord)
            if found is None or not self.is_mine(found):
                return
            if failure and found.units:
                draft.put(self._key, replace(found, failure=failure), lease)
            else:
                draft.delete(self._key)

        await self._records.commit(decide)

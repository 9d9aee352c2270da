"""The step that must come before a node's data is erased: reading the copies that stay.

Always holds:
- The guard runs no plan that erases a node's data without this step, unless a loss is accepted.
- The step costs nothing while all data keeps some redundancy without the node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, nullcontext

from sheepctl.setup.steps import Step
from sheepfs.api.last_copies import LastCopies, UnverifiedError
from sheepfs.api.session import Session

OpenSession = Callable[[], AbstractAsyncContextManager[Session]]
ACCEPT_LOSS = "To go on although data may be lost for good, add --accept-loss"


class Proof:
    """The `do` of that step.

    Args:
        session: or a function that opens one when the step runs.
        nodes, purpose: as for `LastCopies`.
        advice: ends the message of a refusal, without a full stop.
    """

    def __init__(
        self,
        session: Session | OpenSession,
        nodes: Collection[int],
        purpose: str,
        advice: str = ACCEPT_LOSS,
    ) -> None:
        self.nodes = frozenset(nodes)
        self._session = session
        self._last_copies = LastCopies(nodes, purpose)
        self._advice = advice

    @property
    def step(self) -> Step:
        """This proof as a part of a plan."""
        return Step("verify the data that is left without redundancy, if any", self)

    async def __call__(self) -> None:
        """Raise SheepError unless the cluster can do without the data of these nodes."""
        given = self._session
        async with nullcontext(given) if isinstance(given, Session) else given() as session:
            try:
                await self._last_copies.verify(session)
            except UnverifiedError as error:
                raise UnverifiedError(f"{error}. {self._advice}") from error

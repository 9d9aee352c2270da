"""The step that must come before a node's data is erased: reading the copies that stay.

Always holds:
- The guard runs no plan that erases a node's data without this step, unless a loss is accepted.
- The step fails while the cluster knows of damage, even if all copies are there by the map. A
  rebuild copies damaged objects too, and the node may have the only good copy.
- The step reads no data while all data keeps some redundancy without the node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, nullcontext

import trio

from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import health_with
from sheepfs.admin.repair.files import all_files
from sheepfs.admin.repair.last_copies import LastCopies, UnverifiedError
from sheepfs.core.node_status import reports_of
from sheephost.plan.steps import Step

OpenSession = Callable[[], AbstractAsyncContextManager[Session]]
ACCEPT_LOSS = "To go on although data may be lost for good, add --accept-loss"
DAMAGE = {
    *("blocks-corrupt", "replicas-unrepairable", "segments-lost", "shards-damaged"),
    *("packs-lost", "groups-outdated", "newer-metadata", "disk-doubtful"),
}
"""With these findings, any drive may have the only good copy of something.

An accepted loss is not among them: health reminds of it until it is dismissed, maybe for years.
"""
SETTLE_S = 15.0
"""How long damage may stay on record after its repair."""
POLL_S = 1.0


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
                await self._refuse_damage(session)
            except UnverifiedError as error:
                raise UnverifiedError(f"{error}. {self._advice}") from error

    async def _refuse_damage(self, session: Session) -> None:
        give_up_at = trio.current_time() + SETTLE_S
        while damage := await self._known_damage(session):
            if trio.current_time() >= give_up_at:
                nodes = " and ".join(f"node {node}" for node in sorted(self.nodes))
                raise UnverifiedError(
                    f"the data of {nodes} is kept, since a rescue may need it: {damage[0]}. See"
                    " `sheepctl cluster damage`"
                )
            await trio.sleep(POLL_S)

    async def _known_damage(self, session: Session) -> list[str]:
        found = await session.cluster_map()
        if not (found.restore or await all_files(session.catalog)):
            return []  # The cluster has no data.
        # Damage on the leaving drives themselves is no reason to keep them.
        unheard = reports_of({node: "it leaves" for node in self.nodes if node in found.nodes})
        health = await health_with(session, found, {**await session.reports(found), **unheard})
        return [each.text for each in health.findings if each.code in DAMAGE]

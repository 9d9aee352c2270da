"""Fetching the history's reports from the nodes that store them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from math import ceil

import trio

from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.curves import Span
from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.tallies import Heading, Report, Tally
from sheepfs.core.wire import Op
from sheepfs.runtime.tasks import gather

STEPS_IN_A_QUESTION = 512
NODES_AT_ONCE = 64
Subjects = Sequence[tuple[str, int]]
"""The kinds and ids of the tallies that are wanted; none: all."""


def step_ends(ring: Span, since: float, until: float) -> range:
    """Return the ends of the steps that overlap a stretch of time."""
    step_s = ring.step_s
    return range((int(since) // step_s + 1) * step_s, ceil(until / step_s) * step_s + 1, step_s)


class HistoryReader:
    """Asks all nodes, since any may have a copy of a report.

    Attributes:
        problems: node -> why it did not answer. Such a node is not asked again.
    """

    def __init__(self, session: Session, cluster_map: ClusterMap) -> None:
        self._session = session
        self._nodes = cluster_map.nodes.values()
        self._turns = trio.CapacityLimiter(NODES_AT_ONCE)
        self.problems = {n.id: "it is down" for n in self._nodes if n.state is NodeState.DOWN}

    async def read(
        self, ring: Span, ends: Iterable[int], subjects: Subjects = ()
    ) -> dict[int, list[Report]]:
        """Return the newest report of each process, by the end of its step; old steps first."""
        wanted = sorted(set(ends))
        newest: dict[tuple[int, str], tuple[int, int, str]] = {}

        async def ask(node: Node) -> None:
            left = wanted
            while left and node.id not in self.problems:
                steps, reports = await self._page(node, ring, left[:STEPS_IN_A_QUESTION], subjects)
                left = left[steps:]
                for heading, text in reports:
                    # Of equal versions take the longest: a crowded node has shortened its copy.
                    key, copy = (heading.at, heading.source), (heading.version, len(text), text)
                    newest[key] = max(copy, newest.get(key, copy))

        await gather(ask, list(self._nodes))
        found: dict[int, list[Report]] = {}
        for (at, _), (_, _, text) in sorted(newest.items()):
            if at not in found:
                await trio.lowlevel.checkpoint()  # The console serves others meanwhile.
            with suppress(ProtocolError):  # A node checks only the heading of what it stores.
                report = Report.decode(text)
                found.setdefault(at, []).append(report)
        return found

    async def tallies(
        self, ring: Span, ends: Iterable[int], subjects: Subjects = ()
    ) -> list[Tally]:
        """Like `read`, but return only the tallies, the oldest first."""
        found = await self.read(ring, ends, subjects)
        return [one for reports in found.values() for report in reports for one in report.tallies]

    async def _page(
        self, node: Node, ring: Span, ends: list[int], subjects: Subjects
    ) -> tuple[int, Collection[tuple[Heading, str]]]:
        """Return how many steps a node's answer covers, and its reports; or note a problem."""
        question = {"step_s": ring.step_s, "ends": ends, "of": subjects}
        async with self._turns:
            answer = (await self._session.ask([node], Op.TRAFFIC, question))[node.id]
        try:
            if isinstance(answer, str):
                problem = answer
            elif "reports" not in answer:
                problem = "its release keeps no history"
            elif answer["steps"] < 1:
                problem = "its drive is too slow to read the history"
            else:
                return int(answer["steps"]), [(Heading.of(one), one) for one in answer["reports"]]
        except (ProtocolError, *MALFORMED):
            problem = "its answer cannot be read"
        self.problems[node.id] = problem
        return 0, ()

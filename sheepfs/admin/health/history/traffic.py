"""Load and latency of nodes and VDIs, and their history."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sheepfs.admin.base.client import Client, session_of, with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.history.traffic_rates import Rate, Row, Sample, node_rates, vdi_rates
from sheepfs.core.curves import Curves
from sheepfs.core.errors import UnreachableError
from sheepfs.core.traffic import KINDS
from sheepfs.core.wire import Op
from sheepfs.metadata.curve_points import CurvePoints


@dataclass(frozen=True, slots=True)
class Load:
    """The requests of one node or VDI."""

    read: Rate
    write: Rate
    flush: Rate


@dataclass(frozen=True, slots=True)
class VdiLoad:
    """An open VDI's load, and the mounts that cause it."""

    vdi: int
    name: str
    mounts: tuple[str, ...]
    load: Load


@dataclass(frozen=True, slots=True)
class TrafficRates:
    """The load between two samples.

    Attributes:
        vdis: the busiest first.
        problems: node -> why it reported nothing.
    """

    nodes: Mapping[int, Load]
    vdis: tuple[VdiLoad, ...]
    problems: Mapping[int, str]

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "nodes": [{"node": node, **_encode(load)} for node, load in self.nodes.items()],
            "vdis": [
                {"vdi": one.vdi, "name": one.name, "mounts": [*one.mounts], **_encode(one.load)}
                for one in self.vdis
            ],
            "problems": {str(node): text for node, text in self.problems.items()},
        }


class TrafficMonitor:
    """Rates between the last two samples."""

    def __init__(self, session: Client | Session) -> None:
        self._session = session_of(session)
        self._before = Sample({}, {})
        self._problems: dict[int, str] = {}

    async def begin(self) -> None:
        """Take the first sample. Raises UnreachableError: no daemon reports its figures."""
        self._before = await self._sample()
        if not self._before.nodes:
            why = "; ".join(f"node {n}: {text}" for n, text in sorted(self._problems.items()))
            raise UnreachableError(
                f"no storage daemon reports its figures ({why or 'there is none'}):"
                " sheepctl cluster status tells more"
            )

    async def rates(self) -> TrafficRates:
        """Take a sample; return the rates since the previous one."""
        after = await self._sample()
        before, self._before = self._before, after
        return TrafficRates(
            {node: _load(row) for node, row in node_rates(before, after).items()},
            tuple(
                VdiLoad(vdi, row.name, tuple(row.mounts), _load(row))
                for vdi, row in vdi_rates(before, after).items()
            ),
            dict(sorted(self._problems.items())),
        )

    async def look(self) -> dict[str, Any]:
        """Like `rates`, as JSON."""
        return (await self.rates()).content()

    async def _sample(self) -> Sample:
        nodes = (await self._session.cluster_map()).nodes.values()
        answers = await self._session.ask(nodes, Op.TRAFFIC)
        self._problems = {n: a for n, a in answers.items() if isinstance(a, str)}
        return Sample.of(answer for answer in answers.values() if not isinstance(answer, str))


@with_session
async def get_history(session: Session) -> Curves:
    """Return the cluster's load and space over the last hour, day and month."""
    records = session.catalog.records
    return await CurvePoints(records).all(records.clock())


# Of thousands of disks most are idle: they share one record, and one dict.
_IDLE = Load(Rate(), Rate(), Rate())
_IDLE_CONTENT = {kind: Rate()._asdict() for kind in KINDS}


def _load(row: Row) -> Load:
    return Load(**{kind: row.rate(kind) for kind in KINDS}) if row.total_per_s else _IDLE


def _encode(load: Load) -> dict[str, Any]:
    return _IDLE_CONTENT if load is _IDLE else {k: getattr(load, k)._asdict() for k in KINDS}

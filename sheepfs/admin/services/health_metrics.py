"""The findings of health as Prometheus metrics.

Always holds: a check that fails or hangs withdraws the last result, so no stale `ok` is served.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator

import trio

from sheepfs.admin.base.codes import DEGRADED, DOWN
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import Health, get_health
from sheepfs.core.errors import SheepError
from sheepfs.core.quoting import cause
from sheepfs.metadata.catalog import Catalog
from sheepfs.monitoring.exporter import Exporter
from sheepfs.monitoring.exposition import family, labels
from sheepfs.monitoring.logs import Complaint

log = logging.getLogger(__name__)

EVERY_S = 15.0
PATIENCE_S = 60.0
_LEVELS = ("ok", DEGRADED, DOWN)


class HealthWatch:
    """Checks health by itself, so that any alert service can serve it, not only the sender."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._health: Health | None = None

    async def serve(self, address: str) -> None:
        """Check and serve until cancelled. An unusable address must not stop the alerts."""
        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(Exporter(self.metrics).run, address)
            except (SheepError, OSError) as error:
                log.error("no metrics are served: %s", error)
                return
            await self.run()

    async def run(self) -> None:
        """Check until cancelled."""
        complaint = Complaint()
        while True:
            try:
                with trio.fail_after(PATIENCE_S):
                    session = Session.over(self._catalog, await self._catalog.config())
                    self._health = await get_health(session)
                complaint.end()
            except Exception as error:  # Whatever it is, the service must go on sending alerts.
                self._health = None
                if complaint.due():
                    log.warning("the health check for the metrics fails: %s", cause(error))
            await trio.sleep(EVERY_S)

    def metrics(self) -> Iterator[str]:
        """Yield the result of the last check."""
        return health_metrics(self._health)


def health_metrics(health: Health | None) -> Iterator[str]:
    """Yield the metrics of a check; None stands for one that has failed."""
    about = "1 if the last health check gave a result."
    yield from family("sheepfs_health_known", "gauge", about, [("", int(health is not None))])
    if health is None:
        return
    level = _LEVELS.index(health.verdict)
    yield from family("sheepfs_health_verdict", "gauge", "0 ok, 1 degraded, 2 down.", [("", level)])
    counts = Counter(
        labels(
            code=each.code,
            subject=each.subject,
            # Not `severity`, which alerting rules set for their own routing.
            level=each.severity,
            follows=int(each.follows),
            muted=int(bool(each.muted_until)),
        )
        for each in health.findings
    )
    about = "What is wrong now. The manual's page Findings explains each code."
    yield from family("sheepfs_health_findings", "gauge", about, counts.items())

"""Delivering what a ledger has pending, to each receiver at its own pace."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

import trio

from sheepfs.admin.health.alerts import delivery
from sheepfs.admin.health.alerts.ledger import Ledger, Progress
from sheepfs.admin.health.alerts.messages import Message, compose
from sheepfs.admin.health.alerts.receivers import ReceiverRecord

log = logging.getLogger(__name__)

MOST_RETRY_S = 300.0


class Courier:
    """Runs the deliveries of one ledger, at most one for each receiver.

    Args:
        retry_s: the pause after a first failure; it doubles with each further one.
        on_result: called when a delivery has ended.
    """

    def __init__(
        self, nursery: trio.Nursery, cluster: str, retry_s: float, on_result: Callable[[], None]
    ) -> None:
        self.results: dict[str, Progress] = {}
        """Of deliveries that have ended, by receiver id, until `forget`."""
        self.running: set[str] = set()
        self._nursery = nursery
        self._cluster = cluster
        self._retry_s = retry_s
        self._on_result = on_result
        self._pauses: dict[str, tuple[float, float]] = {}
        """Receiver id -> the length of its pause, and its end."""

    def dispatch(self, ledger: Ledger, receivers: Mapping[str, ReceiverRecord]) -> None:
        """Start the deliveries that are due."""
        for name, receiver in receivers.items():
            is_busy = receiver.id in self.running or receiver.id in self.results
            is_paused = trio.current_time() < self._pauses.get(receiver.id, (0.0, 0.0))[1]
            if not is_busy and not is_paused and (pending := ledger.pending(receiver.id)):
                self.running.add(receiver.id)
                message = compose(self._cluster, pending)
                self._nursery.start_soon(self._deliver, name, receiver, message, ledger.number)

    def forget(self, entered: Mapping[str, Progress]) -> None:
        """Drop the results that the ledger now has."""
        for receiver in entered:
            del self.results[receiver]

    async def _deliver(
        self, name: str, receiver: ReceiverRecord, message: Message, number: int
    ) -> None:
        error = await delivery.deliver(receiver.url, message)
        before_s, _ = self._pauses.pop(receiver.id, (0.0, 0.0))
        if error:
            pause_s = min(2 * before_s or self._retry_s, MOST_RETRY_S)
            self._pauses[receiver.id] = (pause_s, trio.current_time() + pause_s)
            log.warning("receiver %s: %s; retrying in %g s", name, error, pause_s)
        else:
            log.info("sent to %s: %s", name, message.title)
        self.results[receiver.id] = Progress(0 if error else number, error)
        self.running.remove(receiver.id)
        self._on_result()

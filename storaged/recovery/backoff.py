"""How long recovery waits before it tries something again."""

from __future__ import annotations

import trio

from storaged.replica.local import RETRY_DELAY_S

SHARE = 0.1
LONGEST_S = 1.0


class Backoff:
    """Pauses between attempts: `SHARE` of the time since it was made, up to `LONGEST_S`.

    So they grow both while attempts keep failing, and when overload makes a single one slow.
    """

    def __init__(self, least_s: float = RETRY_DELAY_S) -> None:
        self._least_s = least_s
        self._since = trio.current_time()

    @property
    def pause_s(self) -> float:
        """How long to wait after an attempt that has just failed."""
        return max(self._least_s, min(SHARE * (trio.current_time() - self._since), LONGEST_S))

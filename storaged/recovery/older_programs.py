"""Telling the leader whether programs of an older release use this node.

A member that leaves a group keeps its claim until the group is flushed without it. Mounts below
protocol level 4 flush without ending such claims, and a node that took the group over later could
lack what they flushed. So while an older program is connected, this node leaves the word of level 4
out of its announcement, and the leader keeps no such claims in its groups.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from sheepfs.core.features import CLAIMS, FEATURES

QUIET_S = 300.0
"""How long no older program must connect. One that was cut off may return with writes to flush."""
_WITHOUT_CLAIMS = " ".join(word for word in FEATURES.split() if word != CLAIMS)


class OlderPrograms:
    """Keeps this node's announced features true.

    Args:
        is_any_connected: returns whether an older program is connected now.
        announce: takes the words of the node's features.
    """

    def __init__(
        self, is_any_connected: Callable[[], bool], announce: Callable[[str], None]
    ) -> None:
        self._is_any_connected = is_any_connected
        self._announce = announce
        self._came_or_went = trio.Event()

    def note(self) -> None:
        """Note that an older program has connected or disconnected."""
        self._came_or_went.set()

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._came_or_went.wait()
            self._announce(_WITHOUT_CLAIMS)
            while self._came_or_went.is_set() or self._is_any_connected():
                self._came_or_went = trio.Event()
                await trio.sleep(QUIET_S)
            self._announce(FEATURES)

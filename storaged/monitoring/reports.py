"""What mounts report of their VDIs, for `sheepctl top` and the cluster's curves.

Always holds:
- A report is checked before any of it is kept, and what one mount can make the daemon keep is
  bounded; so is the reply.
- A mount's reports are dropped when its connection closes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from sheepfs.core.curves import HOUR, Work
from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.traffic import Traffic
from sheepfs.runtime.tasks import wall_clock
from storaged.net.server import Client

MAX_VDIS = 1024
"""Of one mount."""
MAX_REPLY_BYTES = 3 << 20
MAX_TEXT = 500
MAX_S = 1 << 40
"""Upper bound of a mount's clock, in seconds."""


class _Mount:
    def __init__(self, at: float) -> None:
        self.since = at
        self.head: dict[str, Any] = {}
        self.work: dict[int, Work] = {}
        self.rows: dict[int, bytes] = {}
        """By VDI, already encoded: they are read as often as they change."""


class MountReports:
    """The last figures of each mount that reports here."""

    def __init__(self) -> None:
        self.work = Work()
        """What all mounts had done while they reported here; it only grows."""
        self._mounts: dict[Client, _Mount] = {}
        self._worst_s: dict[int, float] = {}
        """Second since 1970 -> the longest request reported in it; for the last minute."""

    def take(self, client: Client, content: object) -> None:
        """Store a report. Raises UsageError if it is malformed; then nothing of it is kept."""
        if not isinstance(content, Mapping):
            raise UsageError("traffic is not a JSON object")
        at, vdis = content.get("at"), content.get("vdis")
        if not isinstance(at, int | float) or not abs(at) < MAX_S or not isinstance(vdis, list):
            raise UsageError("a traffic report says when (at) and has a list of vdis")
        worst_s = content.get("worst_s", 0)
        if not isinstance(worst_s, int | float) or not 0 <= worst_s < MAX_S:
            raise UsageError("a traffic report's worst_s is not a time")
        try:
            rows = [_check_row(row) for row in vdis]
        except ProtocolError as error:
            raise UsageError(str(error)) from error
        if worst_s:
            now, self._worst_s = int(wall_clock()), self._recent_worst()
            self._worst_s[now] = max(worst_s, self._worst_s.get(now, 0))
        self._forget_gone()
        mount = self._mounts.setdefault(client, _Mount(at))
        mount.head = {
            "client": str(content.get("client"))[:MAX_TEXT],
            "mount": str(content.get("mount"))[:MAX_TEXT],
            "at": at,
        }
        for vdi, row, work in rows:
            mount.rows.pop(vdi, None)
            mount.rows[vdi] = row
            # The work in a first report was done earlier, and counted elsewhere.
            before = mount.work.get(vdi, work if at == mount.since else Work())
            self.work = self.work.plus(work.since(before))
            mount.work[vdi] = work
        while len(mount.rows) > MAX_VDIS:
            gone = next(iter(mount.rows))
            del mount.rows[gone], mount.work[gone]

    def status(self) -> dict[str, Any]:
        """Return the keys of a STATUS from which the leader makes the cluster's curves."""
        return self.work.status(max(self._recent_worst().values(), default=0.0))

    def _recent_worst(self) -> dict[int, float]:
        now = int(wall_clock())
        return {at: took_s for at, took_s in self._worst_s.items() if 0 <= now - at <= HOUR.step_s}

    def encoded(self) -> bytes:
        """Return all as JSON; `left_out` counts VDIs that did not fit into a reply."""
        self._forget_gone()
        room = MAX_REPLY_BYTES
        mounts = []
        for mount in self._mounts.values():
            rows = []
            for row in reversed(mount.rows.values()):
                room -= len(row)
                if room > 0:
                    rows.append(row)
            head = json.dumps({**mount.head, "left_out": len(mount.rows) - len(rows)})
            mounts.append(head[:-1].encode() + b', "vdis": [' + b",".join(rows) + b"]}")
        return b"[" + b",".join(mounts) + b"]"

    def _forget_gone(self) -> None:
        self._mounts = {c: mount for c, mount in self._mounts.items() if not c.connection.closed}


def _check_row(row: object) -> tuple[int, bytes, Work]:
    traffic = Traffic.decode(row)
    assert isinstance(row, Mapping)
    vdi, name = row.get("id"), row.get("name")
    if type(vdi) is not int or not 0 <= vdi < 1 << 32 or not isinstance(name, str):
        raise ProtocolError("a disk's traffic has an id and a name")
    content = {"id": vdi, "name": name[:MAX_TEXT], **traffic.encode()}
    return vdi, json.dumps(content, separators=(",", ":")).encode(), Work.of(traffic)

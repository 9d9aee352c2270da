"""The turn to stop programs, which one procedure of a cluster has at a time.

Always holds: a procedure keeps the turn if its command fails or is killed, because systemd may
still be restarting, or the new code may be broken. No time frees it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from sheepfs.admin.base.session import Session
from sheepfs.metadata.work_records import RESTART
from sheephost.plan.unfinished import Work, record_on


class Turn(Work):
    """Work whose record is the turn.

    Args:
        machine: tells apart procedures that have the same host name.
        lasts_s: ignored, since a turn does not expire.
        command, arguments, subject: see `record_on`.
    """

    def __init__(
        self,
        session: Session,
        host: str,
        machine: str,
        lasts_s: float = 0.0,
        command: str = RESTART,
        arguments: Sequence[object] = (),
        subject: str = "",
    ) -> None:
        mine = replace(record_on(host, command, arguments, subject), machine=machine)
        super().__init__(session, mine, session.keys.restart_turn)

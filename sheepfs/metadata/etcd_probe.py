"""The state of each of etcd's endpoints, found without a majority. It blocks: use a thread."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path

from sheepfs.core.keys import Keys
from sheepfs.metadata.etcd_errors import is_denial
from sheepfs.metadata.etcd_member import Member, grpc
from sheepfs.metadata.etcd_survey import differing, identify
from sheepfs.metadata.history import History
from sheepfs.metadata.store import Endpoint

WAIT_S = 3.0
"""Longer than an election takes."""


class State(Enum):
    """What is at an endpoint. The value completes "etcd on HOST ..."."""

    WORKS = "works"
    DIFFERS = "answers, but its data differs from that of other members"
    DENIES = "runs, but does not accept this host's certificate"
    WAITS = "runs, but serves nothing, as when it has no majority"
    STOPPED = "does not run, though its host answers"
    SILENT = "cannot be reached: its host is off, or cut off"

    @property
    def is_running(self) -> bool:
        """Whether a process of etcd is known to be there."""
        return self not in (State.STOPPED, State.SILENT)


def probe(endpoints: Sequence[Endpoint], identity: Path | None, keys: Keys) -> list[State]:
    """Return the state of each endpoint."""
    members = [Member(endpoint, identity, History()) for endpoint in endpoints]
    for member in members:
        member.fencing = keys.fencing.encode()
    try:
        with ThreadPoolExecutor(len(members)) as threads:
            states = dict(zip(members, threads.map(_state, members, endpoints), strict=True))
        working = [member for member in members if states[member] is State.WORKS]
        odd = differing(identify(working, WAIT_S), WAIT_S)
        return [State.DIFFERS if member in odd else states[member] for member in members]
    finally:
        for member in members:
            member.close()


def _state(member: Member, endpoint: Endpoint) -> State:
    try:
        member.reach(member.client(), WAIT_S)
        return State.WORKS
    except grpc.RpcError as error:
        if is_denial(error):
            return State.DENIES
    # A member that has had no majority since its start accepts connections, but answers nothing.
    try:
        socket.create_connection((member.host, endpoint.port), WAIT_S).close()
    except ConnectionError:
        return State.STOPPED
    except OSError:
        return State.SILENT
    return State.WAITS

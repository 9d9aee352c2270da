"""How long a virtual machine waits at most when one thing goes wrong: what users are promised.

The same table stands in docs/reference/reliability.md; test_promises.py compares them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Wait(NamedTuple):
    """The longest wait; `after`: counted from the end of what went wrong."""

    seconds: float
    after: bool = False

    def __str__(self) -> str:
        return f"{self.seconds:g} s{' after its end' if self.after else ''}"


@dataclass(frozen=True)
class Promise:
    """What one fault may do to a virtual machine: no error, and no longer wait than this.

    Attributes:
        fault: name of the method of `Tolerated` that brings it.
        io: for a read, write, flush or discard.
        opening: until a disk that is opened takes its first write.
    """

    fault: str
    io: Wait
    opening: Wait


MOVING_S = {"compact_etcd": 5.0}
"""So much longer may it take if the disk's holder must be asked: it polls for requests."""
QUIET = Promise("nothing", Wait(1), Wait(3))
PROMISES = {
    fault: Promise(fault, io, opening)
    for fault, io, opening in (
        ("kill_node", Wait(3), Wait(5)),
        ("stop_node", Wait(3), Wait(5)),
        ("pause_node", Wait(6), Wait(10)),
        ("cut_power", Wait(6), Wait(10)),
        ("lose_both_leaders", Wait(6), Wait(10)),
        ("isolate_node", Wait(6), Wait(10)),
        ("cut_node_from_storage", Wait(6), Wait(10)),
        ("cut_node_one_way", Wait(6), Wait(10)),
        ("cut_node_from_etcd", Wait(3), Wait(5)),
        ("hang_disk", Wait(6), Wait(10)),
        ("slow_disk", Wait(10), Wait(15)),
        ("fail_sync", Wait(3), Wait(5)),
        ("fail_read", Wait(3), Wait(5)),
        ("rot", Wait(3), Wait(5)),
        ("rot_and_crash", Wait(6), Wait(10)),
        ("lose_etcd_leader", Wait(1), Wait(10, after=True)),
        ("lose_etcd_replies", Wait(1), Wait(10, after=True)),
        ("compact_etcd", Wait(1), Wait(5)),
        ("set_clock", Wait(1), Wait(3)),
        ("restart_all", Wait(10, after=True), Wait(10, after=True)),
        ("restart_late", Wait(10, after=True), Wait(10, after=True)),
        ("stale_directory", Wait(3), Wait(5)),
        ("incomplete_directory", Wait(10, after=True), Wait(10, after=True)),
        ("clone_node", Wait(1), Wait(3)),
        ("cut_mount_from_node", Wait(6), Wait(10)),
        ("cut_between_nodes", Wait(6), Wait(10)),
        ("narrow_link", Wait(6), Wait(10)),
        ("slow_link", Wait(6), Wait(15)),
        ("lossy_link", Wait(6), Wait(15)),
        ("sick_mount", Wait(10, after=True), Wait(10, after=True)),
        ("pause_mount", Wait(10, after=True), Wait(10, after=True)),
        ("isolate_mount", Wait(10, after=True), Wait(10, after=True)),
        ("cut_mount_from_etcd", Wait(1), Wait(10, after=True)),
        ("kill_mount", Wait(3), Wait(10)),
        ("replace_mount", Wait(3), Wait(10)),
        ("restart_mount_late", Wait(3, after=True), Wait(10, after=True)),
    )
}

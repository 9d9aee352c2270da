"""What a program may ask of a storage daemon, by the role in its certificate.

Always holds: what is not named here is refused.
"""

from __future__ import annotations

from enum import Enum

from sheepfs.core.wire import Op

REVOKED = "this certificate was revoked"
"""A storage daemon's reply to a peer with a revoked certificate."""
REPLACED = "this certificate was signed by an authority that was replaced"
"""Likewise."""


class Role(Enum):
    """The role that a certificate gives."""

    NODE = "node"
    """A storage daemon: its peers believe what it says, and it serves everybody's data."""
    MOUNT = "mount"
    """A host's mount: reads and writes disks."""
    ADMIN = "admin"
    """`sheepctl` and `sheep-cp`: all that a mount may do, and repairs."""
    MONITOR = "monitor"
    """Sees the cluster's status; reads no data."""


_MONITOR = frozenset({Op.PING, Op.MAP, Op.STATUS, Op.TRAFFIC, Op.CERTIFY})
_MOUNT = _MONITOR | {
    *(Op.READ, Op.WRITE, Op.PUNCH, Op.FLUSH, Op.DELETE, Op.STAT, Op.EXTENTS, Op.LIST),
    *(Op.FENCE, Op.REPORT, Op.REPAIR, Op.SUMS, Op.USAGE, Op.PROBE, Op.LAYOUT, Op.READS),
    *(Op.PACK_USAGE, Op.DAMAGE),
}
MAY: dict[Role, frozenset[Op]] = {
    Role.MONITOR: _MONITOR,
    Role.MOUNT: _MOUNT,
    Role.ADMIN: _MOUNT | {Op.SCRUB, Op.QUARANTINE},
    Role.NODE: frozenset(Op),
}

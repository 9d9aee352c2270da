"""Copies snapshots from other regions through their EBS direct APIs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ebs.api_errors import ApiError
from ebs.other_region import reach
from sheepfs.admin.platforms.ebs.pending_snapshots import PendingSnapshots
from sheepfs.admin.platforms.ebs.snapshot_pull import SnapshotPulls

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster


class Pulls(SnapshotPulls):
    """The copies that this service makes."""

    def __init__(self, cluster: Cluster, pending: PendingSnapshots) -> None:
        super().__init__(cluster, pending, reach, permanent=ApiError)

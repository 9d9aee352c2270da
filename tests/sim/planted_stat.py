"""Planted bugs that make `stat` lie, and that `stat_checks.py` finds in ordinary seeds."""

from sheepfs.cluster.remote_activity import RemoteActivity
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.volume.measuring import UsedSpace


def trust_the_report_of_a_dead_holder(put):
    """What a holder has flushed after its last report leaves the time unchanged."""
    put(RemoteActivity, "_assume_change", lambda self, record, alive_at: None)


def subtract_whole_objects(put):
    """A discard subtracts 4 MiB for an object, however little data that has."""

    def remove(self, *indexes):
        self.size_bytes = max(0, self.size_bytes - len(indexes) * OBJECT_SIZE)

    put(UsedSpace, "remove", remove)

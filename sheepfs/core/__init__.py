"""Pure logic that all programs share: no sockets, files, clocks or randomness.

Here are etcd's records and keys, the wire format, the cluster map, placement, and the errors.
"""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.core.exposition": "sheepfs.monitoring.exposition",
        "sheepfs.core.metadata": "sheepfs.core.records",
        "sheepfs.core.metadata:FORMAT,Record": "sheepfs.core.record_format",
        "sheepfs.core.seen:Seen": "sheepfs.core.seen:HighestSeen",
    }
)

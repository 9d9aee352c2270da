"""One open VDI or snapshot: its map, reads, writes, flushes, copy-on-write and throttling.

`Volume` has an `Attached` as long as this mount holds the VDI; both that and a `FrozenVolume` read
through a `MapReader`.
"""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.volume.attaching:MEASURE_AT_DETACH_S": "sheepfs.volume.attached",
        "sheepfs.volume.convergence": "sheepfs.volume.crash_resync",
        "sheepfs.volume.convergence:Convergence": "sheepfs.volume.crash_resync:CrashResync",
        "sheepfs.volume.read_lease:ASK_ETCD_AFTER_S,ETCD_RETRY_S": "sheepfs.net.epoch_checks",
        "sheepfs.volume.recording:RECLAIM_EVERY_S": "sheepfs.volume.attached",
    }
)

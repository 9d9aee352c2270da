"""Objects as their holder sees them: changes to all replicas, reads from any, and resync."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.replication.changes": "sheepfs.replication.object_writes",
        "sheepfs.replication.levelling": "sheepfs.replication.resync",
        "sheepfs.replication.levelling:Leveller": "sheepfs.replication.resync:Resyncer",
        "sheepfs.replication.object_reader:STREAMS": "sheepfs.volume.reading",
        "sheepfs.replication.objects": "sheepfs.replication.object_reader",
        "sheepfs.replication.sending:STALL_LOG_S": "sheepfs.replication.stalls",
    }
)

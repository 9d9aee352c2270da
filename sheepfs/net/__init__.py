"""Talking to storage daemons: connections, TLS, routing, fencing, and probing for sick nodes."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.net.attach": "sheepfs.metadata.attach",
        "sheepfs.net.catalog": "sheepfs.metadata.catalog",
        "sheepfs.net.connection:Greeting,check_greeting,connect": "sheepfs.net.greeting",
        "sheepfs.net.etcd": "sheepfs.metadata.etcd",
        "sheepfs.net.etcd:MAX_REPLY": "sheepfs.metadata.etcd_member",
        "sheepfs.net.etcd_watch": "sheepfs.metadata.etcd_watch",
        "sheepfs.net.exporter": "sheepfs.monitoring.exporter",
        "sheepfs.net.groups:plain_errors": "sheepfs.runtime.tasks",
        "sheepfs.net.history": "sheepfs.metadata.history",
        "sheepfs.net.layers:BUILDING_PATIENCE_S,BUILDING_POLL_S,RootMap,Roots": (
            "sheepfs.metadata.roots"
        ),
        "sheepfs.net.metadata_transfer": "sheepfs.metadata.transfer",
        "sheepfs.net.observer:PROBE_BYTES": "sheepfs.net.probes",
        "sheepfs.net.records": "sheepfs.metadata.vdi_records",
        "sheepfs.net.records:Backoff,FIRST_BACKOFF_S,MAX_BACKOFF_S": (
            "sheepfs.metadata.transactions"
        ),
        "sheepfs.net.records:Snapshot,SnapshotChange": "sheepfs.metadata.snapshot_records",
        "sheepfs.net.records:TRASH_KEEP_S": "sheepfs.metadata.trash_records",
        "sheepfs.net.records:held_by": "sheepfs.metadata.claims",
        "sheepfs.net.restored": "sheepfs.metadata.restored",
        "sheepfs.net.store": "sheepfs.metadata.store",
        "sheepfs.net.trash:TrashCatalog": "sheepfs.metadata.trash_records:TrashRecords",
        "sheepfs.net.unlock": "sheepfs.metadata.unlock",
    }
)

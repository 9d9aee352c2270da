"""The API of Amazon EBS on a sheepfs cluster: the program `sheepfs-ebs`."""

from sheepfs.aliases import redirect

redirect(
    {
        "ebs.access_keys:KNOWN_FOR_S,all_keys,create_key,delete_key": "sheepfs.api.ebs.access_keys",
        "ebs.all_machines:MOST_CHANGES,PATIENCE_S,PUBLISH_S": "sheepfs.api.ebs.instances",
        "ebs.api_records": "sheepfs.api.ebs.records",
        "ebs.ids": "sheepfs.core.ebs_ids",
        "ebs.once:RESERVED_S,TOKEN_S": "sheepfs.api.ebs.client_tokens",
        "ebs.open_snapshots": "sheepfs.api.ebs.snapshot_cache",
        "ebs.pending": "sheepfs.api.ebs.pending_snapshots",
        "ebs.pulls:MOST_COPIES,PARALLEL_BLOCKS,PATIENCE_S": "sheepfs.api.ebs.snapshot_pull",
        "ebs.qmp": "sheepfs.api.hypervisor.qmp",
        "ebs.regions": "sheepfs.api.ebs.regions",
        "ebs.resources:SHOWN_PAUSES_S,SHOWN_S": "sheepfs.api.mounts",
        "ebs.shared_settings": "sheepfs.api.ebs.settings",
        "ebs.status:NODE_TIMEOUT_S": "sheepfs.api.session",
        "ebs.status:OBJECTS,stopped_groups": "sheepfs.api.ebs.vdi_status",
        "ebs.writer_turns:COMPLETING,IDLE_S,NOT_FOR_CLIENTS": "sheepfs.api.ebs.snapshot_upload",
        "ebs.writer_turns:POLL_S,PROGRAM,TABLE_PIECE,TURN_S": "sheepfs.api.ebs.snapshot_upload",
        "ebs.writer_turns:PAUSE_S,WAIT_S,take_from_dead": "sheepfs.api.ebs.snapshot_upload",
    }
)

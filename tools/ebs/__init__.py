"""The API of Amazon EBS on a sheepfs cluster: the program `sheepfs-ebs`."""

from sheepfs.aliases import redirect

redirect(
    {
        "ebs.access_keys:KNOWN_FOR_S,all_keys,create_key,delete_key": "sheepfs.api.access_keys",
        "ebs.all_machines:MOST_CHANGES,PATIENCE_S,PUBLISH_S": "sheepfs.api.instances",
        "ebs.api_records": "sheepfs.api.ebs_records",
        "ebs.ids": "sheepfs.core.ebs_ids",
        "ebs.once:RESERVED_S,TOKEN_S": "sheepfs.api.client_tokens",
        "ebs.open_snapshots": "sheepfs.api.snapshot_cache",
        "ebs.pending": "sheepfs.api.pending_snapshots",
        "ebs.pulls:MOST_COPIES,PARALLEL_BLOCKS,PATIENCE_S": "sheepfs.api.snapshot_pull",
        "ebs.qmp": "sheepfs.api.hypervisor.qmp",
        "ebs.regions": "sheepfs.api.regions",
        "ebs.resources:SHOWN_PAUSES_S,SHOWN_S": "sheepfs.api.mounts",
        "ebs.shared_settings": "sheepfs.api.ebs_settings",
        "ebs.status:NODE_TIMEOUT_S": "sheepfs.api.session",
        "ebs.status:OBJECTS,stopped_groups": "sheepfs.api.vdi_status",
        "ebs.writer_turns:COMPLETING,IDLE_S,NOT_FOR_CLIENTS,PAUSE_S": "sheepfs.api.snapshot_upload",
        "ebs.writer_turns:POLL_S,PROGRAM,TABLE_PIECE,TURN_S,WAIT_S": "sheepfs.api.snapshot_upload",
        "ebs.writer_turns:take_from_dead": "sheepfs.api.snapshot_upload",
    }
)

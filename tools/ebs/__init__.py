"""The API of Amazon EBS on a sheepfs cluster: the program `sheepfs-ebs`."""

from sheepfs.aliases import redirect

redirect(
    {
        "ebs.access_keys:KNOWN_FOR_S,all_keys,create_key,delete_key": (
            "sheepfs.admin.platforms.ebs.access_keys"
        ),
        "ebs.all_machines:MOST_CHANGES,PATIENCE_S,PUBLISH_S": (
            "sheepfs.admin.platforms.ebs.instances"
        ),
        "ebs.api_records": "sheepfs.admin.platforms.ebs.records",
        "ebs.ids": "sheepfs.core.ebs_ids",
        "ebs.once:RESERVED_S,TOKEN_S": "sheepfs.admin.platforms.ebs.client_tokens",
        "ebs.open_snapshots": "sheepfs.admin.platforms.ebs.snapshot_cache",
        "ebs.pending": "sheepfs.admin.platforms.ebs.pending_snapshots",
        "ebs.pulls:MOST_COPIES,PARALLEL_BLOCKS,PATIENCE_S": (
            "sheepfs.admin.platforms.ebs.snapshot_pull"
        ),
        "ebs.qmp": "sheepfs.admin.hypervisor.qmp",
        "ebs.regions": "sheepfs.admin.platforms.ebs.regions",
        "ebs.resources:SHOWN_PAUSES_S,SHOWN_S": "sheepfs.admin.base.mounts",
        "ebs.shared_settings": "sheepfs.admin.platforms.ebs.settings",
        "ebs.status:NODE_TIMEOUT_S": "sheepfs.admin.base.session",
        "ebs.status:OBJECTS,stopped_groups": "sheepfs.admin.platforms.ebs.vdi_status",
        "ebs.writer_turns:COMPLETING,IDLE_S,NOT_FOR_CLIENTS": (
            "sheepfs.admin.platforms.ebs.snapshot_upload"
        ),
        "ebs.writer_turns:PAUSE_S,WAIT_S,take_from_dead": (
            "sheepfs.admin.platforms.ebs.snapshot_upload"
        ),
        "ebs.writer_turns:POLL_S,PROGRAM,TABLE_PIECE,TURN_S": (
            "sheepfs.admin.platforms.ebs.snapshot_upload"
        ),
    }
)

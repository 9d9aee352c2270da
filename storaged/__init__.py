"""The storage daemon. Its start, its wiring and the requests that concern no object are here."""

from sheepfs.aliases import redirect

redirect(
    {
        "storaged.admission": "storaged.net.admission",
        "storaged.client": "storaged.net.client",
        "storaged.disk_queues": "storaged.net.disk_queues",
        "storaged.diskwatch": "storaged.monitoring.diskwatch",
        "storaged.drive_pauses": "storaged.monitoring.drive_pauses",
        "storaged.fence_compaction": "storaged.space.fence_compaction",
        "storaged.hardware": "storaged.monitoring.hardware",
        "storaged.headroom": "storaged.monitoring.headroom",
        "storaged.history": "storaged.monitoring.history",
        "storaged.leader.leader:FOLLOW_PINGS_PER_S,FOLLOW_PING_S": "storaged.leader.election",
        "storaged.leader.leader:FOLLOW_POLL_S": "storaged.leader.election",
        "storaged.map_serving": "storaged.net.map_serving",
        "storaged.metrics": "storaged.monitoring.metrics",
        "storaged.observing": "storaged.monitoring.observing",
        "storaged.ownership": "storaged.store.ownership",
        "storaged.presence": "storaged.net.presence",
        "storaged.recovery.recovery:ROOM_FOR_CLIENTS": "storaged.store.reserve:_ROOM_FOR_CLIENTS",
        "storaged.refusals": "storaged.net.refusals",
        "storaged.reports": "storaged.monitoring.reports",
        "storaged.scrub.mapreading:PAGES_AT_ONCE": "sheepfs.core.stored_map",
        "storaged.server": "storaged.net.server",
        "storaged.settings": "storaged.membership.settings",
        "storaged.smart": "storaged.monitoring.smart",
        "storaged.smart:MANY_BAD_SECTORS": "storaged.monitoring.smart_damage",
        "storaged.smart_damage": "storaged.monitoring.smart_damage",
        "storaged.standstill": "storaged.monitoring.standstill",
        "storaged.store.entry:ObjectInfo": "storaged.store.entry:StoredObject",
        "storaged.store.format:MAGIC,HEADER_SIZE,META_OFFSET,META_SIZE,Header": (
            "storaged.legacy.headers"
        ),
        "storaged.store.format:encode_meta,decode_header,decode_meta,SourcesLostError": (
            "storaged.legacy.headers"
        ),
        "storaged.store.index:RUNNING,CHANGES": "storaged.legacy.names",
        "storaged.store.index:stopped_cleanly": "storaged.legacy.index",
        "storaged.store.objects:Usage,PutAside": "storaged.store.entry",
        "storaged.store.reader:Checked": "storaged.store.entry",
        "storaged.store.removed:is_removed": "storaged.legacy.names",
        "storaged.store.shelves:RECORD": "storaged.store.entry:ENTRY",
        "storaged.store.startup:object_files,quarantine_path": "storaged.legacy.names",
        "storaged.store.startup:quarantined": "storaged.store.entry",
        "storaged.store.startup:remove_leftovers": "storaged.store.directory",
        "storaged.stray_pools": "storaged.cold.stray_pools",
        "storaged.timeline_entry": "storaged.recovery.timeline_entry",
    }
)

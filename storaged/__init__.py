"""The storage daemon."""

from sheepfs.aliases import redirect

_HEADERS, _NAMES = "storaged.legacy.headers", "storaged.legacy.names"

redirect(
    {
        "storaged.leader.leader:FOLLOW_PINGS_PER_S,FOLLOW_PING_S": "storaged.leader.election",
        "storaged.leader.leader:FOLLOW_POLL_S": "storaged.leader.election",
        "storaged.recovery.recovery:ROOM_FOR_CLIENTS": "storaged.store.reserve:_ROOM_FOR_CLIENTS",
        "storaged.scrub.mapreading:PAGES_AT_ONCE": "sheepfs.core.stored_map",
        "storaged.smart:MANY_BAD_SECTORS": "storaged.smart_damage",
        "storaged.store.entry:ObjectInfo": "storaged.store.entry:StoredObject",
        "storaged.store.format:MAGIC,HEADER_SIZE,META_OFFSET,META_SIZE,Header": _HEADERS,
        "storaged.store.format:encode_meta,decode_header,decode_meta,SourcesLostError": _HEADERS,
        "storaged.store.index:stopped_cleanly": "storaged.legacy.index",
        "storaged.store.index:RUNNING,CHANGES": _NAMES,
        "storaged.store.objects:Usage,PutAside": "storaged.store.entry",
        "storaged.store.reader:Checked": "storaged.store.entry",
        "storaged.store.removed:is_removed": _NAMES,
        "storaged.store.shelves:RECORD": "storaged.store.entry:ENTRY",
        "storaged.store.startup:object_files,quarantine_path": _NAMES,
        "storaged.store.startup:remove_leftovers": "storaged.store.directory",
        "storaged.store.startup:quarantined": "storaged.store.entry",
    }
)

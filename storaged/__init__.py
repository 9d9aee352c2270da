"""The storage daemon."""

from sheepfs.aliases import redirect

_HEADERS, _NAMES = "storaged.old_format.headers", "storaged.old_format.names"

redirect(
    {
        "storaged.leader.leader:FOLLOW_PINGS_PER_S,FOLLOW_PING_S": "storaged.leader.election",
        "storaged.leader.leader:FOLLOW_POLL_S": "storaged.leader.election",
        "storaged.recovery.recovery:ROOM_FOR_CLIENTS": "storaged.store.reserve:_ROOM_FOR_CLIENTS",
        "storaged.scrub.mapreading:PAGES_AT_ONCE": "sheepfs.core.stored_map",
        "storaged.store.directory:KEPT_RUNS": "storaged.store.base_directory",
        "storaged.store.format:MAGIC,HEADER_SIZE,META_OFFSET,META_SIZE,Header": _HEADERS,
        "storaged.store.format:encode_meta,decode_header,decode_meta": _HEADERS,
        "storaged.store.index:stopped_cleanly": "storaged.old_format.index",
        "storaged.store.index:RUNNING,CHANGES": _NAMES,
        "storaged.store.objects:Usage,PutAside": "storaged.store.base_store",
        "storaged.store.reader:Checked": "storaged.store.entry",
        "storaged.store.removed:is_removed": _NAMES,
        "storaged.store.startup:object_files,quarantine_path,remove_leftovers": _NAMES,
        "storaged.store.startup:quarantined": "storaged.store.base_store",
    }
)

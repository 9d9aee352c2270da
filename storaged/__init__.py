"""The storage daemon."""

from sheepfs.aliases import redirect

redirect(
    {
        "storaged.leader.leader:FOLLOW_PINGS_PER_S,FOLLOW_PING_S": "storaged.leader.election",
        "storaged.leader.leader:FOLLOW_POLL_S": "storaged.leader.election",
        "storaged.recovery.recovery:ROOM_FOR_CLIENTS": "storaged.store.reserve:_ROOM_FOR_CLIENTS",
        "storaged.store.writer:make_directories": "storaged.store.lifecycle",
    }
)

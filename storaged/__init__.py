"""The storage daemon."""

from sheepfs.aliases import redirect

redirect(
    {
        "storaged.leader.leader:FOLLOW_PINGS_PER_S,FOLLOW_PING_S": "storaged.leader.election",
        "storaged.leader.leader:FOLLOW_POLL_S": "storaged.leader.election",
    }
)

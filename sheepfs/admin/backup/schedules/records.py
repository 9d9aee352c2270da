"""The records of schedules. They are defined in a lower layer, where health can read them."""

from sheepfs.admin.backup.state.records import (
    FIRST_RETRY_S,
    GRACE_S,
    LAST_RETRY_S,
    MAX_LAG_S,
    VERIFY_EVERY_S,
    FrozenRecord,
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)

__all__ = [
    "FIRST_RETRY_S",
    "GRACE_S",
    "LAST_RETRY_S",
    "MAX_LAG_S",
    "VERIFY_EVERY_S",
    "FrozenRecord",
    "HostRecord",
    "RunRecord",
    "ScheduleKeys",
    "ScheduleRecord",
]

"""Versions for an attach that outlasts its 2^40 sequence numbers: four months at 100,000 IOPS.

The sequence then carries into the generation, at no cost to a write.

Always holds: the record reserves a generation long before versions reach it, so those of the next
holder are higher.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial

import trio

from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import SEQUENCE_BITS
from sheepfs.metadata.attach import Attachment
from sheepfs.replication.replicator import Replicator

log = logging.getLogger(__name__)

LOOK_EVERY_S = 600.0
RESERVE_BELOW = 1 << SEQUENCE_BITS - 1
STOP_BELOW = 1 << 32
"""Far more writes than fit between two looks."""


async def reserve_generations(attachment: Attachment, replicator: Replicator) -> None:
    """Keep versions in stock, until cancelled."""
    while True:
        await trio.sleep(LOOK_EVERY_S)
        wanted = attachment.record.last_generation + 1
        left = (wanted << SEQUENCE_BITS) - replicator.last_version
        if left >= RESERVE_BELOW:
            continue
        try:
            COUNTERS["generation"].checked(wanted)
            await attachment.save(partial(replace, reserved_generation=wanted))
        except SheepError as error:
            log.warning(
                "disk %d has version numbers left for only %d more writes: %s",
                attachment.vdi,
                left,
                error,
            )
            if left < STOP_BELOW:
                replicator.fence(f"the versions of this attach are used up ({error})")

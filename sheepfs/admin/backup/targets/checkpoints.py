"""How far a restore has come.

Always holds:
- A checkpoint is stored only after the data that it covers is durable.
- Storing one overlaps with the download, which is never more than two steps ahead.
- One that cannot be read, or is of a newer format, counts as none.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple, TypeAlias

import trio

from sheepfs.admin.backup.targets.points import Point
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.geometry import OBJECT_SIZE, object_count
from sheepfs.runtime.tasks import plain_errors

FORMAT = 1
STEP_BYTES = 16 << 20
STEP_S = 10.0
_MOST_STEPS = 128
"""By bytes, so that a large disk does not write to etcd many times a second."""
_OLDER_STAGES = 3
_LAST_SAVE_S = 5.0

Reached: TypeAlias = Callable[[int, int], Awaitable[None]]
"""Takes the offset below which all is written, and the bytes written so far."""


class Checkpoint(NamedTuple):
    """What a partial disk or file holds.

    Attributes:
        job: what must be the same for a restore to resume.
        stages: (end, point id) by rising end: up to that object, it has that point or a later one.
        digest: of all below the end, if the point has none to compare that with.
    """

    job: str
    stages: tuple[tuple[int, str], ...] = ()
    digest: str = ""

    @classmethod
    def find(cls, text: str, point: Point, terms: str = "") -> Checkpoint:
        """Return the stored one if a restore of this point can go on from it, else an empty one."""
        job = f"{point.cluster}/{point.vdi}/{terms}"
        with suppress(*MALFORMED):
            raw = json.loads(text)
            stages = tuple((int(end), str(backup)) for end, backup in raw["stages"])
            latest = max(backup for _, backup in stages)
            # Only digests can show that a later point was rightly built on an earlier one.
            fits = latest == point.id or (latest < point.id and point.digests is not None)
            if fits and (raw["format"], raw["job"]) == (FORMAT, job):
                return cls(job, stages, str(raw.get("digest", "")))
        return cls(job)

    def encode(self) -> str:
        """Return it as it is stored."""
        more = {"digest": self.digest} if self.digest else {}
        return json.dumps({"format": FORMAT, "job": self.job, "stages": self.stages, **more})

    @property
    def end_bytes(self) -> int:
        """Nothing is known from this offset on."""
        return self.stages[-1][0] * OBJECT_SIZE if self.stages else 0

    def held_at(self, offset: int) -> str:
        """Return the id of the point that is there at an offset; empty: none."""
        return next((backup for end, backup in self.stages if offset < end * OBJECT_SIZE), "")

    def advanced(self, point: Point, offset: int) -> Checkpoint:
        """Return it with a point written up to an offset."""
        end = object_count(offset)
        older = [stage for stage in self.stages if stage[0] > end]
        if older and older[0][1] == point.id:
            return self
        return self._replace(stages=((end, point.id), *older[-_OLDER_STAGES:]))


NOTHING = Checkpoint("")


@asynccontextmanager
async def keeping(
    start: Checkpoint,
    point: Point,
    save: Callable[[str], Awaitable[None]],
    digest: Callable[[], str],
) -> AsyncIterator[Reached]:
    """Store checkpoints during the block, and one as it fails. A short success needs none.

    Args:
        save: makes all earlier writes durable, then stores the text.
        digest: gives `Checkpoint.digest` for all that is written.
    """
    step_bytes = max(STEP_BYTES, point.allocated // _MOST_STEPS)
    due_bytes, due_at = step_bytes, trio.current_time() + STEP_S
    latest = saved = start
    is_sound = True
    send, receive = trio.open_memory_channel[Checkpoint](0)

    async def reached(offset: int, written: int) -> None:
        nonlocal latest, due_bytes, due_at
        latest = start.advanced(point, offset)._replace(digest=digest())
        if written >= due_bytes or trio.current_time() >= due_at:
            await send.send(latest)
            due_bytes, due_at = written + step_bytes, trio.current_time() + STEP_S

    async def store() -> None:
        nonlocal saved, is_sound
        async for each in receive:
            try:
                await save(each.encode())
            except (SheepError, OSError):
                is_sound = False  # Linux reports lost writes once: another sync would succeed.
                raise
            saved = each

    try:
        with plain_errors():
            async with trio.open_nursery() as nursery, send:
                nursery.start_soon(store)
                yield reached
    except BaseException:
        with trio.move_on_after(_LAST_SAVE_S, shield=True), suppress(SheepError, OSError):
            if is_sound and latest != saved:
                await save(latest.encode())
        raise
    if saved.stages and latest != saved:
        await save(latest.encode())

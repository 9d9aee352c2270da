"""The segment store as a whole. A daemon uses it only through `storaged.store.store.Store`.

Always holds:
- `create`, opening and `close` block. The event loop calls all else, and never waits in it (S9).
- An operation calls its `reply` once, in the loop, with its result or a SheepError: usually
  before it returns, if it need not wait.
- After one failed write or sync, every reply is DiskError (I5).
"""

from __future__ import annotations

import builtins
import logging
import secrets
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from sheepfs import kernels
from sheepfs.core.errors import DiskError, SheepError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, place_of
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_places
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import Disk, DiskHealth, disk_error, make_directory
from storaged.store.rows import (
    HIDDEN,
    SHELF,
    Changes,
    Contents,
    Extract,
    PeerCopy,
    Row,
    Stat,
    Survey,
    Table,
    Usage,
)
from storaged.store.segments import (
    bulk_compare,
    bulk_reads,
    listing,
    lookup,
    lost_segments,
    reading,
    startup,
)
from storaged.store.segments.admission import Admission
from storaged.store.segments.audit import Audit
from storaged.store.segments.cache import Decode, Missing, Reference
from storaged.store.segments.checkpoints import Checkpoints
from storaged.store.segments.cold_pages import ColdPages
from storaged.store.segments.defragmenter import Defragmenter
from storaged.store.segments.files import TABLES, Files, refuse_loss
from storaged.store.segments.journal import Journal
from storaged.store.segments.kin import Kin
from storaged.store.segments.lending import Lender
from storaged.store.segments.manifest import Manifests
from storaged.store.segments.pairs import even_out, restore_pairs
from storaged.store.segments.planning import PLANS
from storaged.store.segments.ring import Ring
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.state import OnAccept, State
from storaged.store.segments.summaries import Walk
from storaged.store.segments.sweeper import Sweeper
from storaged.store.segments.tasks import Reply, Task, Tasks
from storaged.store.segments.tree import check_all, decode_node, unless_lost
from storaged.store.segments.view import View
from storaged.store.segments.watermark import Watermark
from storaged.store.workers import Chore, Inline, Pacing, Unpaced, Workers

log = logging.getLogger(__name__)
OBJECTS = range(SHELF)
QUARANTINE = range(SHELF, HIDDEN)
TICK_S = 0.1
_CHECKPOINT_TICKS = 50
_DECODERS = decode_node, unless_lost, None
_find_places = kernels.pick(block_places.find_places)


def create(disk: Disk, sizes: Sizes) -> None:
    """Make an empty store. It may be repeated until the store has been opened.

    Raises UsageError, ShortageError, DiskError.
    """
    files = Files(disk, DiskHealth(), sizes.segment)
    with _starting(files):
        if "tables" in disk.listdir("") and disk.listdir("tables"):
            raise UsageError("there is a segment store already")
        startup.create(files, sizes, secrets.randbits(64))
    files.close()


class StoreReader:
    """What every open store can do; opening one raises as follows.

    Attributes:
        packed: where the caller lends what a PacksNeededError asked for, until the next reply.

    Raises:
        CorruptError: something is lost in both copies, or a loss is not accepted.
        WrongClusterError, ShortageError, DiskError.
    """

    def _load(
        self, files: Files, workers: Workers, sizes: Sizes, nonce: int, clock: Callable[[], float]
    ) -> tuple[Manifests, Ring, int]:
        """Take the last checkpoint as the state; return its manifests, its log and the tail."""
        manifests, tasks = Manifests(files), Tasks(workers, files.health)
        manifest = manifests.load()
        sizes, files.span = Sizes(*manifest[:3], *sizes[3:]), manifest.segment
        self._state = State(files, tasks, sizes, manifest, nonce, clock)
        self._tables = self._tables_with(self._state.cache.get_if_cached)
        self._run, self.packed = tasks.run, self._state.packed
        is_gone = not files.is_read_only and "log" not in files.disk.listdir("")
        return manifests, Ring(files, sizes.log, manifest.nonce, is_gone), manifest.tail

    def read(
        self,
        ranges: Sequence[reading.Range],
        reply: Reply[builtins.list[bytes | SheepError]],
        *,
        ahead: Sequence[reading.Range] = (),
    ) -> None:
        """Read ranges. The drive is started on `ahead` too.

        A range may get ObjectNotFoundError, PacksNeededError, or a CorruptError with its blocks.
        """
        self._run(reading.read(self._state, ranges, ahead), reply)

    def read_directly(self, wanted: reading.Range, reply: Reply[memoryview | None]) -> None:
        """Read a large range past the page cache, if that is simple; else `read` tells more."""
        self._run(bulk_reads.read_directly(self._state, *wanted), reply)

    def read_now(self, wanted: reading.Range) -> Buffer | None:
        """Return a range without a copy, if it is good and in memory; else `read` tells more."""
        return reading.read_now(self._state, wanted)

    def locate(
        self, wanted: Mapping[int, tuple[int, int]]
    ) -> tuple[dict[int, bytes], dict[int, bytes], dict[int, tuple[int, int]]]:
        """See `reading.locate`. The places hold within this step, or while they are pinned."""
        return reading.locate(self._state, wanted)

    def place_finder(
        self, serving: Container[tuple[int, int]], missing: Missing | None = None
    ) -> Callable[[bytes], tuple[bytes, int]]:
        """Return `block_places.find_places` for these groups. It is valid within this step only.

        Args:
            missing: gets the pages that the cache lacks. Without it, the page cache is asked.
        """
        index, tables = self._state.index, self._tables
        if self._state.files.health.failed:
            serving = ()
        if missing is not None:
            tables = self._tables_with(partial(self._state.cache.get_or_note, missing))
        return partial(_find_places, serving, tables, index.changes, index.frozen, index.root)

    def _tables_with(self, load: Callable[[Decode, Reference], object]) -> block_places.Tables:
        cache, files = self._state.cache, self._state.files
        return block_places.Tables(
            cache.pages, load, _DECODERS, cache.unwritten, files.segments, files.span
        )

    def pin(self) -> Callable[[], None]:
        """Keep all blocks in their places until the result is called (S5)."""
        return self._state.tasks.pin()

    def awaits_reads(self) -> bool:
        """Return whether write-back or a checkpoint waits for pinned blocks."""
        return self._state.tasks.awaiting_reads > 0

    def stat(self, names: Sequence[int], reply: Reply[builtins.list[Stat | SheepError]]) -> None:
        """Look objects up; an absent one gets ObjectNotFoundError."""
        state = self._state
        self._run(state.cache.each(lambda name: listing.stat_of(state.record(name)), names), reply)

    def table(self, name: int, reply: Reply[Table]) -> None:
        """Tell where an object's blocks are, and their checksums."""

        self._run(self._state.cache.one(listing.table_of, self._state, name), reply)

    def contents(
        self, name: int, choose: Callable[[Table], Iterable[int]], reply: Reply[Contents]
    ) -> None:
        """Read an object's table and some blocks as they are, good or not."""
        self._run(reading.contents(self._state, name, choose), reply)

    def extract(
        self,
        name: int,
        choose: Callable[[Table], Sequence[int]],
        cached: bool,
        reply: Reply[Extract | None],
    ) -> None:
        """Read some blocks into one buffer, if all are good; else `contents` tells more."""
        self._run(bulk_reads.extract(self._state, name, choose, cached), reply)

    def survey(self, oids: Sequence[int], reply: Reply[builtins.list[Survey | None]]) -> None:
        """Tell the checksums of many objects."""
        self._run(bulk_compare.survey(self._state, oids), reply)

    def changes(
        self,
        copies: Sequence[PeerCopy],
        most_blocks: int,
        reply: Reply[builtins.list[Changes | None]],
    ) -> None:
        """Read what a peer's copies of many objects lack."""
        self._run(bulk_compare.changes(self._state, copies, most_blocks), reply)

    def list(self, names: range, most: int, reply: Reply[builtins.list[Stat]]) -> None:
        """List the first objects in a range, such as `OBJECTS`, `QUARANTINE` or a layer's ids."""
        self._run(listing.by_name(self._state, names, most), reply)

    def family(self, oid: int, reply: Reply[builtins.list[int]]) -> None:
        """List the names that an id can share blocks with, oldest first; `table` tells which do."""
        self._run(listing.family(self._state, place_of(oid)), reply)

    def verify(self, name: int, reply: Reply[builtins.list[int]]) -> None:
        """Read an object and its pages from the drive; tell its damaged blocks, but packed ones."""
        self._run(reading.verify(self._state, name), reply)

    def usage(self) -> Usage:
        """Return how full the drive is. Raises DiskError."""
        state = self._state
        try:
            total, free = state.files.disk.space()
        except OSError as error:
            raise disk_error(error, "usage") from error
        free = max(0, free - state.sizes.reserve * BLOCK_SIZE) + state.data.unused * BLOCK_SIZE
        data = sum([bitmap.used for bitmap in state.data.bitmaps])
        pages = sum([bitmap.used for bitmap in state.tables.bitmaps])
        return Usage(total, free, data * BLOCK_SIZE, 2 * pages * BLOCK_SIZE, state.objects)

    def close(self) -> None:
        """Close the files, once no work of the store is running. What was not flushed may go."""
        self._state.files.close()


class ReadOnlyStore(StoreReader):
    """A store as a start would find it, with its log in memory. It writes and syncs nothing.

    Its operations block, and reply before they return. The caller keeps daemons out.
    """

    def __init__(self, disk: Disk, sizes: Sizes) -> None:
        files = Files(disk, DiskHealth(), sizes.segment, is_read_only=True)
        with _starting(files):
            _, ring, tail = self._load(files, Inline(), sizes, 0, time.time)
            _, _, blocks = startup.replay(self._state, ring, tail)
            self._state.cache.unwritten.update(blocks)


class SegmentStore(StoreReader):
    """An open store. The caller holds the directory's lock.

    Args:
        direct: for appends without a thread. The caller calls `hear` when it is readable, and
            closes it before the store.
        nonce: 64 bits that no guest knows and no other run had; by default random.
        on_loss: see `Files.on_loss`. If it returns, the store opens with what is left.
        check_index: read all of the index first.
        recorded: an earlier `position`. If the log ends before it, that is a loss.
    """

    def __init__(
        self,
        disk: Disk,
        health: DiskHealth,
        workers: Workers,
        sizes: Sizes,
        *,
        direct: DirectWriter | None = None,
        nonce: int | None = None,
        clock: Callable[[], float] = time.time,
        on_loss: Callable[[str, str], None] = refuse_loss,
        check_index: bool = False,
        recorded: int = 0,
    ) -> None:
        nonce = secrets.randbits(64) if nonce is None else nonce
        files = Files(disk, health, sizes.segment)
        files.on_loss, self._nonce = on_loss, nonce
        with _starting(files):
            restore_pairs(disk)
            if "segments" not in disk.listdir("") and make_directory(disk, "segments"):
                health.sync(disk.fsync_dir, "")
            manifests, ring, tail = self._load(files, workers, sizes, nonce, clock)
            state = self._state
            even_out(files)
            if check_index and (root := state.index.root).address:
                check_all(files, root[:2], root.height)
            tail, head = startup.recover(state, ring, manifests, tail, nonce, recorded)
            if direct:
                direct.attach(ring.fd)
        self.kin = Kin(state)
        self._view = View(state)
        audit = Audit(state) if Audit.is_enabled else None
        self._journal = Journal(
            state,
            ring,
            tail,
            head,
            direct,
            view=self._view,
            on_borrow=self.kin.note_heir,
            audit=audit,
        )
        self._checkpoints = Checkpoints(state, self._journal, manifests, nonce, audit)
        self._admission = Admission(state, self._journal, self._checkpoints)
        self._sweeper = Sweeper(state, self._admission, self.kin.bequeathed)
        self._defragmenter = Defragmenter(state, self._admission, self._checkpoints)
        self.keep_addresses = self._defragmenter.paused
        self._accepted_at_tick = self._ticks = 0
        self.walk = partial(Walk, state)
        self.prepare_repair = partial(lost_segments.prepare_repair, state)
        self.hear = self._journal.hear
        self.commit, self.append = self._journal.commit, self._journal.append
        self.is_flushing = self._journal.is_flushing
        self.write_delay_s = self._journal.write_delay_s
        self.now = self._admission
        self.breaks_in = partial(lookup.breaks_in, state)
        self.cold_pages = ColdPages(state)
        self.write_misses = state.write_misses
        self.lender = None
        if direct and direct.is_attached:
            self.lender = Lender(state, self._journal, self._admission, self._view, direct, nonce)

    def open_view(self) -> View:
        """Return what lets mounts on this host read the files. Raises OSError."""
        self._view.open()
        return self._view

    def close(self) -> None:
        self._view.close()
        super().close()

    def serve(self, workers: Workers) -> None:
        """Use other workers from now on."""
        self._state.tasks.workers = workers

    def pace(self, pacing: Pacing) -> None:
        """Share the drive by these rules from now on."""
        self._state.tasks.pacing = self._state.files.pacing = pacing

    def watch(self, on_accept: OnAccept, on_bequest: Callable[[int], None]) -> None:
        """Have each change of the index reported as it takes effect (keys.py).

        An empty one only says that `tick` has work. `on_bequest` is told of each heir that takes
        over blocks of a deleted base.
        """
        self._state.on_accept = on_accept
        self.kin.on_bequest = on_bequest

    @property
    def position(self) -> int:
        """The durable log position: it grows with every change, and from one run to the next."""
        return self._journal.position

    @property
    def pooled_bytes(self) -> int:
        """Room for data that the file system counts as used."""
        return self._state.data.unused * BLOCK_SIZE

    @property
    def has_unallocated(self) -> bool:
        """Whether blocks of lost segments still wait for room on the drive."""
        return bool(self._state.unallocated.masks)

    def compact_if_short(self) -> None:
        """Look at the file system's room, which other programs may have taken or freed."""
        self._defragmenter.check_room()
        if self.has_unallocated and self._state.data.last_room > 0:
            self._run(self._checkpoints.make_room(), _report)

    def gap_bytes(self) -> int:
        """Return the part of `pooled_bytes` that is known to lie in gaps. Any thread."""
        return self._state.data.certain_gaps * BLOCK_SIZE

    def stop(self) -> None:
        """Make all accepted rows durable, once the workers have ended. Blocks. Raises DiskError."""
        self._admission.is_stopped = self._checkpoints.is_stopped = True
        self.serve(Inline())
        self.pace(Unpaced())
        self._journal.hear(stops=True)
        # Reads that are in io_uring, or still wait for a thread, will never end now.
        self._state.tasks.abandon_reads()
        self._journal.drain()
        self._run(self._checkpoints.take(), _report)
        self._state.files.health.check()
        if self._journal.durable < self._journal.head:
            raise DiskError("the store was stopped during an append")
        if (tail := self._journal.tail) >= self._journal.drain():
            mark = Watermark(tail, tail, self._nonce)
            self._run(self._state.tasks.write(mark.store, self._state.files), _report)

    def apply(
        self,
        rows: Sequence[Row],
        reply: Reply[builtins.list[SheepError | None]],
        *,
        borrow: float = 0,
    ) -> None:
        """Accept rows, or say why not for each. Their buffers are in use until the reply.

        `borrow`: the share of the reserve, from 0 to 1, that may be in use after their data (I14).

        **Durability**: none before a flush; a crash keeps all rows up to some point.
        **Ordering**: that of the calls. What is called after the reply sees the rows.
        """
        self._run(self._admission.apply(rows, PLANS, borrow), reply)

    def flush(self, reply: Reply[None]) -> None:
        """Reply when the rows of all earlier calls are durable."""
        self._run(self._admission.flush(), reply)

    def when_stored(self, reply: Reply[None], *, hurries: bool) -> None:
        """Reply when the data of earlier rows no longer queues for the drive. This is no flush."""
        if not self._admission.is_stopped:
            self._run(self._admission.until_stored(hurries), reply)

    def tick(self) -> bool:
        """Do what is due by time. Call it every `TICK_S` after a start or a row, until False."""
        state = self._state
        if self._sweeper.tick():
            self._run(self._sweeper.sweep(), _report)
        if self._defragmenter.tick():
            self._run(state.tasks.in_turn(Chore.DEFRAGMENT, self._defragmenter.step()), _report)
        self._run(self._tick(), _report)
        is_queued = self._admission.decided < self._admission.arrived
        is_sweeping = self._sweeper.is_running or state.may_have_retired
        has_work = bool(state.index.changes) or is_queued or is_sweeping
        return (has_work or self._defragmenter.has_work) and not state.files.health.failed

    def settle(self, reply: Reply[None]) -> None:
        """Free what earlier rows have dropped, and leave nothing to replay: for a clean stop."""
        self._run(self._settle(), reply)

    def _tick(self) -> Task[None]:
        is_idle = self._accepted_at_tick == self._journal.accepted
        self._accepted_at_tick = self._journal.accepted
        # Steady writes put a checkpoint off, unless it would give room back.
        self._ticks = self._ticks + 1 if is_idle or self._frees_data() else 0
        if self._ticks >= _CHECKPOINT_TICKS:
            self._ticks = 0
            yield from self._checkpoints.take()
        elif is_idle:
            self._journal.place_soon()
        else:
            self._journal.log_soon()

    def _frees_data(self) -> bool:
        return any(map(TABLES.__gt__, self._state.freed))

    def _settle(self) -> Task[None]:
        yield from self._admission.flush()
        yield from self._sweeper.sweep()
        yield from self._checkpoints.take()


def _report(error: SheepError | None) -> None:
    if error:
        log.error("background work of the store failed: %s", error)


@contextmanager
def _starting(files: Files) -> Iterator[None]:
    """Close the files if the block fails, and translate its OSError."""
    try:
        yield
    except BaseException as error:
        files.close()
        if isinstance(error, OSError):
            raise disk_error(error, "segment store") from error
        raise

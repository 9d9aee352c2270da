"""One storage daemon, from start to clean stop.

Start: learn the cluster from etcd, open the data directory (converting it if it has an old format),
listen, announce, follow the map.
Clean stop: withdraw (the leader votes this node out, so nobody waits for it), flush, close,
and record the log position.
A disk error ends the daemon at once and uncleanly: its peers have the data (I5).
A full disk never does (I14). If it fails a sync, the node starts anew, as after a crash.
"""

from __future__ import annotations

import logging
import socket as stdlib_socket
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from sheepfs.core.clustermap import SECURE, SSD
from sheepfs.core.errors import DiskError, NoSpaceError, SheepError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.records import ClusterConfig
from sheepfs.core.room import FULL, NEARLY_FULL
from sheepfs.core.timeline import Verdict
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.event_log import events_kept
from sheepfs.metadata.node_racks import change_racks
from sheepfs.metadata.older_programs import refuse_older_daemons
from sheepfs.metadata.restored import refuse_lost_write
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.metadata.store import Store as MetadataStore
from sheepfs.metadata.transactions import Records, patiently
from sheepfs.monitoring.exporter import Exporter
from sheepfs.monitoring.logs import Complaint, fields, watch_slow
from sheepfs.net.transport import TCP, Listener, Network
from sheepfs.recovery.admission import Arrival
from sheepfs.runtime.service import notify
from sheepfs.runtime.tasks import first_error, sleep_about
from storaged.leader.ping import ping
from storaged.legacy.conversion import convert
from storaged.membership.device_class import detect_class
from storaged.membership.drive_report import node_that_cannot_start, report_failure
from storaged.membership.epoch_memory import refuse_restored
from storaged.membership.etcd_witness import saved_memory
from storaged.membership.log_positions import LogPositions
from storaged.membership.membership import (
    ALIVE_TTL_S,
    REMOVED,
    Announcer,
    ensure_config,
    refuse_removed,
    register,
)
from storaged.membership.own_address import (
    follow_address,
    host_of,
    is_everywhere,
    join,
    listen_address,
    own_host,
)
from storaged.membership.twins import TwinError, refuse_twin
from storaged.membership.unmounted import note_place, refuse_unmounted
from storaged.recovery import timeline_entry
from storaged.store.directory import Directory, OldFormatError, superblock_of
from storaged.store.disk import Disk, FileDisk
from storaged.store.opening import open_store
from storaged.store.reserve import SpaceGuard
from storaged.store.store import Store
from storaged.wiring import Services

log = logging.getLogger(__name__)

STOP_GRACE_S = 2.0
RECORD_S = 1.0
REPORT_FAILURE_S = 10.0
LONGEST_RESTART_S = 30.0
START_RETRY_S = 1.0
CAPACITY_EVERY_S = 60.0
ROOM_EVERY_S = 5.0
PROGRESS_EVERY_S = 10.0
EXTEND_START_US = 600_000_000
"""What each report of progress asks systemd for, in case a unit limits the time to start."""
SAME_ROOM = 0.02
"""Hysteresis: usage must drop this far below a limit before the disk has room again."""
GIB = 1 << 30


@dataclass(frozen=True, slots=True)
class Options:
    """What the command line says."""

    data_dir: Path
    etcd: str
    cluster: str
    listen: str
    advertise: str | None
    zone: str | None
    weight: float | None
    pg_count: int
    metrics: str | None = None
    """Where metrics are served (ADDR:PORT), if they are."""
    device_class: str | None = None
    """None: as the kernel says."""
    rack: str = ""


@dataclass(frozen=True, slots=True)
class Machine:
    """What a daemon finds on its host; a simulation has its own."""

    network: Network = TCP
    etcd: Callable[[str], MetadataStore] = Etcd
    disk: Disk | None = None
    """In place of the file system of the data directory."""
    keep_events: Callable[[Records, str], AbstractAsyncContextManager[None]] = events_kept
    """Stores the events from the process's log, which the daemons of a simulation share."""


class Daemon:
    """A storage daemon that runs until `stop` or a disk error."""

    def __init__(self, options: Options, machine: Machine | None = None) -> None:
        self._options = options
        self._machine = machine or Machine()
        self._stop = trio.Event()
        self._disk_error: SheepError | None = None
        self._objects: Store | None = None
        self._node = 0
        """The node's id, once the data directory has been opened."""
        self._is_stopping = False
        self._is_removed = False
        self._starts_anew = False
        """The run ends only because the drive has to meet etcd's timeline again."""
        self._twin: TwinError | None = None

    def stop(self) -> None:
        """Begin a clean stop."""
        self._is_stopping = True
        self._stop.set()

    async def run(self, ready: Callable[[str], None]) -> None:
        """Serve until stopped; `ready` is called at each start, with where the node serves.

        Raises SheepError: it could not start, or the disk failed.
        """
        pause_s = 0.0
        while True:
            began = trio.current_time()
            try:
                await self._run_once(ready)
                if self._is_stopping or not self._starts_anew:
                    return
                self._stop, self._starts_anew = trio.Event(), False
                continue
            except (DiskError, ExceptionGroup) as raised:
                error = first_error(raised)
                if not isinstance(error, DiskError):
                    raise
                if not self._was_short:
                    await self._report_failure(error)
                    raise
                if self._is_stopping:
                    raise NoSpaceError(str(error)) from error
            self._stop, self._disk_error, self._objects = trio.Event(), None, None
            # Each return changes the cluster map, so a disk that keeps failing tries less often.
            is_again = trio.current_time() < began + LONGEST_RESTART_S
            pause_s = min(max(START_RETRY_S, 2 * pause_s * is_again), LONGEST_RESTART_S)
            with trio.move_on_after(pause_s):
                await self._stop.wait()

    async def try_start(self) -> None:
        """Take those steps of a start that change nothing, beside the daemon that runs.

        Raises SheepError: a real start would fail.
        """
        options, keys = self._options, Keys(self._options.cluster)
        found = superblock_of(options.data_dir)
        if found is None:
            raise UsageError(f"{options.data_dir} has no node's data")
        async with Etcd(options.etcd) as store:
            store.trust(keys.fencing)
            await patiently(partial(ensure_config, store, keys, options.pg_count, found.cluster))

    async def _report_failure(self, error: DiskError) -> None:
        """Tell the cluster not to wait for this node, which serves nothing any more."""
        if self._machine.disk is not None:
            return  # Only real drives are recorded in etcd.
        path, keys = self._options.data_dir, Keys(self._options.cluster)
        try:
            async with Etcd(self._options.etcd) as store:
                store.trust(keys.fencing)
                records = Records(store, keys)
                with trio.fail_after(REPORT_FAILURE_S):
                    if node := self._node or await node_that_cannot_start(records, path, error):
                        await report_failure(records, node, str(error))
        except Exception as problem:  # The exit code must stay that of a failed drive (I5).
            log.warning("the drive's failure is not recorded in etcd: %r", problem)

    @property
    def _was_short(self) -> bool:
        return self._objects is not None and self._objects.health.was_short

    async def _open(
        self, config: ClusterConfig, recorded: int, is_new: bool
    ) -> tuple[Directory, Store] | None:
        """Open the data directory, and wait for room if that needs some; None if stopped."""
        path, disk = self._options.data_dir, self._machine.disk
        complaint = Complaint()
        while not self._is_stopping:
            try:
                with suppress(OldFormatError):
                    directory = Directory.open(path, cluster=config.cluster, create=True, disk=disk)
                    return directory, open_store(directory, config.pg_count, recorded)
                await self._convert(disk or FileDisk(path), recorded)
            except NoSpaceError as error:
                if is_new:
                    raise
                if complaint.due():
                    log.error("waiting for room to start; free a few MiB of other files: %s", error)
                _report_start(f"waiting for room to start: {error}")
                with trio.move_on_after(ROOM_EVERY_S):
                    await self._stop.wait()
        return None

    async def _convert(self, disk: Disk, recorded: int) -> None:
        """Convert an old directory, until that is done or the daemon is told to stop.

        The steps block the event loop, which serves nobody yet. So its watchdog notices a disk
        that hangs (I12).
        """
        log.info("the data directory has an old format: this node joins when it is converted")
        _report_start("listing the object files to convert")
        activity, report_at = "", 0.0
        # A node gets a recorded log position only after its conversion has ended.
        with closing(convert(disk, is_restored=recorded > 0)) as steps:
            for progress in steps:
                if progress.activity != activity or trio.current_time() >= report_at:
                    activity, report_at = progress.activity, trio.current_time() + PROGRESS_EVERY_S
                    log.info("%s", progress)
                    _report_start(str(progress))
                await trio.lowlevel.checkpoint()
                if self._is_stopping:
                    log.info("stopped: the next start goes on with the conversion")
                    return
        log.info("all object files are converted", extra=fields(event="converted"))

    async def _run_once(self, ready: Callable[[str], None]) -> None:
        options = self._options
        keys = Keys(options.cluster)
        store = self._machine.etcd(options.etcd)
        store.trust(keys.fencing)
        try:
            found = superblock_of(options.data_dir, self._machine.disk)
            known = found.cluster if found else ""
            config = await self._config(store, keys, known)
            if self._machine.disk is None and not known:
                await refuse_unmounted(store, keys, options.data_dir)
            # Before the directory is opened, because older versions cannot use a converted one.
            await refuse_older_daemons(store, keys, patience_s=4 * ALIVE_TTL_S)
            positions = LogPositions(store, keys)
            recorded = 0
            if found and found.node:
                recorded = await positions.recorded(found.node, found.uuid)
            self._objects = None
            if (opened := await self._open(config, recorded, is_new=not known)) is None:
                return
            directory, objects = opened
            self._objects = objects
            try:
                verdict, drive = await timeline_entry.enter(store, keys, directory, objects)
                if may_serve := verdict in (Verdict.JOINS, Verdict.EXTENDS):
                    node = self._node = await _identify(store, keys, directory, objects.last_layer)
                    async with self._machine.keep_events(Records(store, keys), f"node {node}"):
                        await self._serve(store, keys, config, directory, objects, node, ready)
            finally:
                objects.close(clean=self._disk_error is None)
            if not may_serve:
                self._starts_anew = True
                if verdict is Verdict.DIVERGED:
                    await self._wait_for_decision(store, keys, drive)
            elif self._disk_error is None:
                if self._twin is None:
                    # etcd may be stopping too. The leader's last poll has to do then.
                    with trio.move_on_after(RECORD_S), suppress(SheepError):
                        await positions.record_own(node, objects.log_position)
                log.info("stopped: all that this node acknowledged is on its drive")
        finally:
            with trio.CancelScope(shield=True):
                await store.aclose()
        if self._disk_error is not None:
            raise self._disk_error
        if self._twin is not None:
            raise self._twin
        if self._is_removed:
            raise UsageError(f"node {node} {REMOVED}")

    async def _wait_for_decision(self, store: MetadataStore, keys: Keys, drive: Arrival) -> None:
        """Wait with the directory closed, so that it can be inspected and rescued meanwhile."""

        async def wait() -> None:
            await timeline_entry.wait_for_decision(store, keys, drive, stdlib_socket.gethostname())
            self._stop.set()

        # Neither the boot nor a command that starts this unit may wait for an operator.
        notify(f"READY=1\nSTATUS={timeline_entry.why_waiting(drive)}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await self._stop.wait()
            nursery.cancel_scope.cancel()

    def _start_anew(self) -> None:
        self._starts_anew = True
        self._stop.set()

    async def _config(self, store: MetadataStore, keys: Keys, known: str) -> ClusterConfig:
        """Wait for etcd: after a power cut all machines start at once."""
        complained = False
        while True:
            try:
                return await ensure_config(store, keys, self._options.pg_count, known)
            except NO_ANSWER as error:
                if not complained:
                    log.warning("waiting for etcd: %s", error)
                    complained = True
                await trio.sleep(START_RETRY_S)

    async def _serve(
        self,
        store: MetadataStore,
        keys: Keys,
        config: ClusterConfig,
        directory: Directory,
        objects: Store,
        node: int,
        ready: Callable[[str], None],
    ) -> None:
        options, network = self._options, self._machine.network
        pings = partial(ping, cluster=config.cluster, network=network)
        alone = partial(refuse_twin, store, keys, node, pings)
        await alone()
        # First, or the node would be given groups without regard to its rack.
        await change_racks(Records(store, keys), [node], announced=options.rack)
        listener, address = await self._listen()
        weight = _capacity(objects) if options.weight is None else options.weight
        zone = options.zone or stdlib_socket.gethostname()
        metrics = await TCP.listen(options.metrics) if options.metrics else None
        if self._machine.disk is None:
            await note_place(store, keys, node, options.data_dir)
        announcer = Announcer(
            *(store, keys, config.cluster, node, address, zone, weight),
            ended=directory.ended,
            is_behind=directory.is_behind,
            device_class=self._device_class(),
            is_weight_set=options.weight is not None,
        )
        announcer.claim = lambda: self._claim(alone(announcer.incarnation))
        async with trio.open_nursery() as nursery:
            parts = Services(
                *(store, keys, config, directory, objects, announcer, network, nursery),
                *(self._fail, self._removed),
            )
            parts.follower.on_other_timeline = self._start_anew
            # Before any client is admitted.
            await parts.security.refresh()
            nursery.start_soon(parts.server.serve, listener)
            nursery.start_soon(parts.replica.run)
            nursery.start_soon(parts.epochs.run)
            directory.run = await nursery.start(announcer.run)
            parts.replica.gate.set_incarnation(directory.run)
            parts.start(nursery)
            self._watch_machine(nursery, directory, objects, announcer)
            nursery.start_soon(watch_slow, lambda: [(f"node {node}", parts.server.traffic)])
            if metrics is not None:
                log.info("metrics are served at port %d", metrics.port)
                nursery.start_soon(Exporter(parts.metrics).serve, metrics)
            ready(
                f"node {node} of cluster {options.cluster} serves {options.data_dir} at {address}"
            )
            await self._stop.wait()
            if self._disk_error is None:
                await self._shut_down(parts, announcer)
            nursery.cancel_scope.cancel()

    async def _listen(self) -> tuple[Listener, str]:
        """Open the node's port; return it, and the address at which others reach it."""
        options, network = self._options, self._machine.network
        advertise = options.advertise
        host = host_of(advertise) if advertise else own_host(options.listen, options.etcd)
        listener = await network.listen(listen_address(options.listen, host))
        address = advertise or join(host, listener.port)
        if network.identity is not None:
            address = SECURE + address
        return listener, address

    async def _shut_down(self, parts: Services, announcer: Announcer) -> None:
        await parts.recorder.end()
        await self._leave(parts, announcer)
        await parts.epochs.hurry()
        await parts.etcd_witness.save()
        await parts.history.save()

    def _watch_machine(
        self, nursery: trio.Nursery, directory: Directory, objects: Store, announcer: Announcer
    ) -> None:
        options = self._options
        nursery.start_soon(_watch_room, objects)
        if self._machine.disk is None:
            nursery.start_soon(_keep_ballast, directory.space)
        if not options.advertise and is_everywhere(options.listen):
            nursery.start_soon(follow_address, announcer, options.etcd)
        if options.weight is None:
            nursery.start_soon(_follow_capacity, objects, announcer)

    def _device_class(self) -> str:
        if self._options.device_class:
            return self._options.device_class
        return detect_class(self._options.data_dir) if self._machine.disk is None else SSD

    async def _claim(self, alone: Awaitable[int]) -> int:
        """Stop if another daemon has become this node: it started at the same time, say."""
        try:
            return await alone
        except TwinError as error:
            self._twin = error
            self._stop.set()
            await trio.sleep_forever()

    async def _leave(self, parts: Services, announcer: Announcer) -> None:
        """Keep serving until the leader has voted this node out, so that no write waits for it."""
        log.info("stopping: leaving the cluster", extra=fields(event="stopping"))
        if parts.disk_watch.hangs_s:
            log.warning(
                "the drive hangs: this daemon exits once the drive responds, or when it is killed;"
                " the cluster goes on without it"
            )
        await announcer.withdraw()
        with trio.move_on_after(STOP_GRACE_S):
            while parts.is_serving() and len(parts.replica.gate.map.nodes) > 1:
                await parts.replica.local.map_changed.wait()

    def _fail(self, error: SheepError) -> None:
        if self._disk_error is not None:
            return
        if self._was_short:
            log.error(
                "starting anew, as after a crash: %s", error,
                extra=fields(event="disk-full", directory=self._options.data_dir),
            )  # fmt: skip
        else:
            log.critical(
                "the drive failed, leaving the cluster for good: %s", error,
                extra=fields(event="disk-failed", directory=self._options.data_dir),
            )  # fmt: skip
        self._disk_error = error
        self._stop.set()

    def _removed(self) -> None:
        log.warning("leaving: this node was removed from the cluster")
        self._is_removed = True
        self._stop.set()


def _report_start(status: str) -> None:
    """Tell systemd why the start takes long."""
    notify(f"STATUS={status}\nEXTEND_TIMEOUT_USEC={EXTEND_START_US}")


def _capacity(objects: Store) -> float:
    """Return a node's default weight: its disk's size in GiB."""
    return max(0.01, objects.usage().total / GIB)


async def _follow_capacity(objects: Store, announcer: Announcer) -> None:
    """Announce another weight when the file system has grown; the leader ignores small changes."""
    while True:
        await sleep_about(CAPACITY_EVERY_S)
        with suppress(SheepError):  # A failed disk ends the daemon by itself.
            announcer.change_weight(_capacity(objects))


async def _identify(store: MetadataStore, keys: Keys, directory: Directory, last_layer: int) -> int:
    """Return the node's id, which a new node gets here. Raises UsageError if it must not join."""
    await refuse_restored(store, keys, directory, last_layer=last_layer)
    await refuse_lost_write(store, keys, "this data directory", saved_memory(directory))
    known_as = directory.superblock
    node = await register(store, keys, known_as.uuid, known_as.node)
    if known_as.node is None:
        directory.set_node_id(node)
    await refuse_removed(store, keys, node)
    return node


async def _keep_ballast(space: SpaceGuard) -> None:
    while True:
        with suppress(OSError):  # A failed disk ends the daemon by itself.
            if space.wants_ballast():
                await trio.to_thread.run_sync(space.make_ballast)
        await sleep_about(ROOM_EVERY_S)


async def _watch_room(objects: Store) -> None:
    """Log when the disk gets full, and when there is room again."""
    told = 0.0
    while True:
        await sleep_about(ROOM_EVERY_S)
        with suppress(SheepError):  # A failed disk ends the daemon by itself.
            objects.compact_if_short()
            room = objects.room()
            level = max((limit for limit in (NEARLY_FULL, FULL) if room.used > limit), default=0.0)
            if level > told:
                log.warning(
                    "the drive is %s: %d of %d MiB are free above the reserve",
                    "full, writes that need room fail" if level == FULL else "nearly full",
                    room.free >> 20, room.total >> 20,
                    extra=fields(event="disk-full", used=round(room.used, 3)),
                )  # fmt: skip
                told = level
            elif told and room.used < told - SAME_ROOM:
                log.info(
                    "the drive has room again: %d MiB are free", room.free >> 20,
                    extra=fields(event="disk-has-room", used=round(room.used, 3)),
                )  # fmt: skip
                told = level

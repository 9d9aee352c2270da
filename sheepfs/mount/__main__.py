"""The program `sheepfs MOUNTPOINT`: mounts a cluster, whose VDIs then are raw files."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NoReturn

import trio

from sheepfs import __version__, kernels
from sheepfs.core.addresses import socket_address
from sheepfs.core.backend import Namespace
from sheepfs.core.errors import SheepError, UnreachableError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.core.quoting import excerpt, message
from sheepfs.monitoring.exporter import Exporter
from sheepfs.monitoring.logs import FORMATS, LEVELS, add_log_options, fields, log_to_stderr
from sheepfs.mount import background as daemon
from sheepfs.mount import keeper, worker_metrics
from sheepfs.mount import mountpoint as mountpoints
from sheepfs.mount.handover import Handover, Probe
from sheepfs.mount.namespace import CREATE_MASK
from sheepfs.mount.openers import describe as describe_users
from sheepfs.mount.redirects import Redirects
from sheepfs.mount.session import LEAVE_S, Place, Wishes, serve
from sheepfs.mount.workers import MAX_WORKERS, Workers, wait_until_unneeded
from sheepfs.net.transport import TCP, Listener
from sheepfs.runtime import poller
from sheepfs.runtime.garbage import start_collecting_garbage
from sheepfs.runtime.host_settings import UNIT_VARIABLE
from sheepfs.runtime.journal import CLUSTER, Journal, check_version, create_file, peek
from sheepfs.runtime.service import (
    add_cluster_options,
    add_metrics_option,
    add_version,
    argument_type,
    become_io_flusher,
    calm_garbage_collector,
    find_cluster,
    find_identity,
    keep_freed_memory,
    log_unless_io_flusher,
    notify,
    own_unit,
    parse_mode,
    raise_open_files,
    run_program,
    share_one_heap,
    trial_directory,
)
from sheepfs.runtime.tasks import first_error
from sheepfs.runtime.units import parse_count, parse_duration

log = logging.getLogger(__name__)

Connect = Callable[[str, str, str, Journal], AbstractAsyncContextManager[Namespace]]
"""(etcd address, cluster, owner, journal) -> the cluster's namespace."""

EXIT_FAILED, EXIT_USAGE = 1, 2
CACHES = WRITEBACK, WRITETHROUGH = "writeback", "writethrough"
SIGTERM_CHOICES = STAY, UNMOUNT = "stay", "unmount"
"""What SIGTERM and SIGINT do while programs have files open."""
_STOPPING = "STOPPING=1\nEXTEND_TIMEOUT_USEC=120000000"
"""For systemd: flushing may take two minutes."""
PROGRAM = (sys.executable, "-P", "-m", "sheepfs.mount.__main__")
"""Workers start in /. Without -P, Python would look for our code in a mount at /sheepfs."""
CLOSING_S = 0.5
AGAIN_S = 1.0
METRICS_AGAIN_S = 3.0
TRIAL_WAIT_S = 30.0
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1)

DESCRIPTION = """\
Mount a sheepfs cluster: every virtual disk in it is a raw file in MOUNTPOINT.
Works as root, and as an ordinary user through fusermount3 (package fuse3).
"""
EPILOG = """\
examples:
  sheepfs /mnt/vdis                                mount the cluster of the etcd on this host
  sheepfs --etcd 10.0.0.1:2379 /mnt/vdis           ... of the etcd on another host
  qemu-img create -f raw /mnt/vdis/vm1.raw 20G     a disk of 20 GiB; takes no space yet
  qemu-system-x86_64 -drive file=/mnt/vdis/vm1.raw,format=raw,cache=none,aio=threads ...
  umount /mnt/vdis                                 (ordinary users: fusermount3 -u /mnt/vdis)
  127.0.0.1:2379 /mnt/vdis fuse.sheepfs _netdev 0 0        a line of /etc/fstab

good to know:
  One host writes to a disk at a time. The first write, truncate or lock attaches it; if another
  host holds it, writing fails at once with EBUSY, and QEMU says: Failed to get "write" lock.
  Under hand-over, an open for writing attaches a free disk, and a write waits for the other host.
  Reading is always allowed; qemu-img convert needs -U for it.
  A file that is deleted while a program has it open lives until it is closed.
  fsync, close and O_SYNC return when the data is on stable storage of every current copy.
  SIGTERM flushes, then unmounts; a second one does not wait for flushes. While programs have files
  open, SIGTERM only logs which ones; SIGQUIT unmounts anyway, as does -o sigterm=unmount.
  SIGUSR1 flushes and hands the mount, with all open files, to the next `sheepfs MOUNTPOINT`; until
  then programs wait. They also wait if this process is killed. While etcd is away, it goes on
  serving until `sheepfs --replace` has reached etcd. Under its systemd unit, it always does.
  df and findmnt show the mount as sheepfs of type fuse.glusterfs: libvirt moves running VMs
  only between mounts of a type that it knows. -o subtype=sheepfs gives it a type of its own.
  A mount by root is for all users. New disks have mode 0600: chown or chmod a disk to share it.
  With -o create_mask=666 they get the mode that the program's umask gives, as other files do.
  Folders and symbolic links can be made, hard links and device files cannot. A name has 1 to 128
  bytes and no @.

environment:
  SHEEPFS_ETCD      address of etcd, as --etcd      (default: 127.0.0.1:2379)
  SHEEPFS_CLUSTER   name of the cluster, as --cluster   (default: default)
  SHEEPFS_IDENTITY  directory with a certificate, as --identity   (default: none)
  If SHEEPFS_ETCD is not set, /etc/default/sheepfs sets all of them.

exit status: 0 mounted (in the foreground: unmounted), 1 failed, 2 wrong usage or mount point
"""

_OPTIONS = frozenset(
    [
        *("allow_other", "ro", "subtype", "etcd", "cluster", "cluster_id", "identity"),
        *("log_file", "log_format", "log_level", "metrics", "cache", "create_mask", "sigterm"),
        *("hide_snapshots", "workers"),
    ]
)
_IGNORED_OPTIONS = frozenset(
    [
        "rw",
        "defaults",
        "auto",
        "noauto",
        "nofail",
        "_netdev",
        "user",
        "nouser",
        "users",
        "owner",
        "group",
        "dev",
        "nodev",
        "suid",
        "nosuid",
        "exec",
        "noexec",
        "async",
        "sync",
        "atime",
        "noatime",
        "relatime",
        "norelatime",
        "diratime",
        "nodiratime",
        "default_permissions",
        "big_writes",
    ]
)


@dataclass(frozen=True)
class Settings:
    """What the command line asks for."""

    mountpoint: str
    etcd: str
    cluster: str
    identity: Path | None
    foreground: bool
    allow_other: bool
    read_only: bool
    subtype: str
    log_file: str | None
    metrics: str | None
    log_format: str
    log_level: str
    replace: bool
    cache: str
    wait_s: float
    create_mask: int = CREATE_MASK
    sigterm: str = STAY
    cluster_id: str = ""
    hide_snapshots: bool = False
    workers: int = 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="sheepfs",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "paths",
        nargs="+",
        metavar="[ETCD] MOUNTPOINT",
        help="an existing directory; mount(8) puts the etcd address before it",
    )
    add_cluster_options(parser)
    parser.add_argument("-f", "--foreground", action="store_true", help="do not daemonize")
    parser.add_argument(
        "--replace",
        action="store_true",
        help="take over the mount from another process, with all open files; just mount if there "
        "is none. The cluster must be the same",
    )
    parser.add_argument(
        "--wait",
        type=argument_type(lambda text: parse_duration(text, unit="s")),
        metavar="SECONDS",
        default=0,
        help="how long to retry if the cluster is unreachable, as while its hosts boot after a "
        "power cut (default: 0)",
    )
    parser.add_argument(
        "-o",
        dest="options",
        metavar="OPTIONS",
        action="append",
        default=[],
        help="allow_other (for ordinary users: others may use the mount, too), ro, subtype= (the "
        f"type shown is fuse.SUBTYPE; default: {mountpoints.SUBTYPE}, which libvirt knows), etcd=, "
        "cluster=, cache=, workers=, log_file=, log_format=, log_level=, metrics=, create_mask= "
        "(default: 600), sigterm= (stay or unmount, while files are open), cluster_id= (confirms "
        "the cluster of a mount that an older version has served), hide_snapshots (folders do not "
        "list them, but they still open by name); the usual options of fstab are accepted",
    )
    parser.add_argument(
        "--cache",
        choices=CACHES,
        default=WRITEBACK,
        help="writeback (default): like a disk cache, acknowledge a write before every node has "
        "it; fsync waits for them. writethrough: acknowledge it when every node has it",
    )
    parser.add_argument(
        "--workers",
        metavar="N",
        help="share the VMs among N more processes, so that their writes use several cores. Each "
        "is a mount in MOUNTPOINT.sheepfs-workers. Only for root (default: 0)",
    )
    parser.add_argument("--log-file", metavar="FILE", help="log to FILE instead of to syslog")
    add_metrics_option(parser)
    add_log_options(parser)
    add_version(parser)
    return parser


def _mount_options(parser: argparse.ArgumentParser, lists: Sequence[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    for option in ",".join(lists).split(","):
        name, _, value = option.partition("=")
        if name in _OPTIONS:
            options[name] = value
        elif name and name not in _IGNORED_OPTIONS and not name.startswith(("x-", "comment")):
            parser.error(f"unknown mount option {excerpt(option)}")
    return options


def parse(arguments: Sequence[str]) -> Settings:
    """Read the command line and the environment; ends the program on --help and wrong usage."""
    parser = _parser()
    args = parser.parse_args(arguments)
    if len(args.paths) > 2:
        parser.error("give exactly one mount point")
    options = _mount_options(parser, args.options)
    # mount(8) gives the first column of fstab, which may be just a word.
    is_address = len(args.paths) == 2 and re.search(r":|^\d+(\.\d+){3}", args.paths[0])
    source = args.paths[0] if is_address else None
    try:
        etcd, cluster = find_cluster(
            args.etcd or options.get("etcd") or source, args.cluster or options.get("cluster")
        )
        check_cluster_name(cluster)
        identity = find_identity(args.identity or options.get("identity"))
        create_mask = parse_mode(options.get("create_mask", f"{CREATE_MASK:o}"))
        metrics = options.get("metrics") and socket_address(options["metrics"], "metrics=")
        workers = parse_count(
            args.workers or options.get("workers", "0"), "number of workers", most=MAX_WORKERS
        )
    except UsageError as error:
        parser.error(str(error))
    settings = Settings(
        mountpoint=args.paths[-1],
        etcd=etcd,
        cluster=cluster,
        identity=identity,
        foreground=args.foreground,
        allow_other="allow_other" in options,
        subtype=options.get("subtype", mountpoints.SUBTYPE),
        read_only="ro" in options,
        log_file=args.log_file or options.get("log_file"),
        metrics=args.metrics or metrics,
        log_format=options.get("log_format") or args.log_format,
        log_level=options.get("log_level") or args.log_level,
        replace=args.replace,
        cache=options.get("cache") or args.cache,
        wait_s=args.wait,
        create_mask=create_mask,
        sigterm=options.get("sigterm", STAY),
        cluster_id=options.get("cluster_id", ""),
        hide_snapshots="hide_snapshots" in options,
        workers=workers,
    )
    if settings.log_format not in FORMATS or settings.log_level not in LEVELS:
        parser.error(f"log_format= takes {', '.join(FORMATS)}; log_level= {', '.join(LEVELS)}")
    if settings.cache not in CACHES:
        parser.error(f"cache= takes {' or '.join(CACHES)}")
    if settings.sigterm not in SIGTERM_CHOICES:
        parser.error(f"sigterm= takes {' or '.join(SIGTERM_CHOICES)}")
    if settings.workers and settings.read_only:
        parser.error("a read-only mount cannot have workers")
    if not settings.subtype.replace("-", "").isalnum():
        parser.error("subtype= takes a word, for example sheepfs")
    return settings


def _load_connect(settings: Settings) -> tuple[Connect, Probe]:
    # Here, not above: --help and a bad mount point need neither etcd nor its threads.
    from sheepfs.cluster.connecting import connect, probe_etcd

    return partial(connect, stays=True), partial(probe_etcd, settings.etcd, settings.cluster)


def main(arguments: Sequence[str] | None = None, connect: Connect | None = None) -> int:
    """Run the program; `connect` is another one in tests.

    Returns:
        The exit status.
    """
    settings = parse(sys.argv[1:] if arguments is None else arguments)
    if directory := trial_directory():
        settings = _for_trial(settings, directory)
        os.environ.pop(UNIT_VARIABLE, None)  # The trial's keeper must never restart the real unit.
    how = (settings.log_format, settings.log_level)
    log_to_stderr(*how)
    raise_open_files()
    try:
        TCP.use_identity(settings.identity)
        place = _find_place(settings)
        if settings.foreground:
            if settings.log_file:
                daemon.log_to_file(settings.log_file, *how)
            return _serve(settings, place, connect, daemon.notify_systemd)
        log_file = settings.log_file and os.path.abspath(settings.log_file)
        with daemon.daemonized(log_file, *how) as child:
            return _serve(settings, place, connect, child.ready)
    except (SheepError, OSError) as error:
        print(f"sheepfs: {message(error)}", file=sys.stderr)
        return EXIT_USAGE if isinstance(error, UsageError) else EXIT_FAILED


def _for_trial(settings: Settings, directory: str) -> Settings:
    """Return settings that take nothing from the running mount, such as its port for metrics."""
    return replace(
        settings, mountpoint=directory, foreground=True, replace=False, wait_s=TRIAL_WAIT_S,
        metrics=None, workers=0, log_file=None,
    )  # fmt: skip


def _find_place(settings: Settings) -> Place:
    """Find the mount to take over, or check that a new one can be made (UsageError)."""
    if settings.workers and os.geteuid() != 0:
        raise UsageError("only a mount by root can have workers")
    path = mountpoints.resolve(settings.mountpoint)
    number = mountpoints.connection_at(path)
    kept = keeper.ask(number) if number else None
    if kept is None:
        mountpoints.check(path)
    again = [] if settings.foreground else [os.getcwd(), *sys.orig_argv]
    return Place(
        path, settings.allow_other, settings.read_only, again, kept, settings.subtype,
        settings.create_mask, settings.hide_snapshots, _worker_command(settings),
    )  # fmt: skip


def _worker_command(settings: Settings) -> list[str]:
    """Return what starts or replaces a worker, without its mount point."""
    options = {
        "etcd": settings.etcd,
        "cluster": settings.cluster,
        "identity": settings.identity and os.path.abspath(settings.identity),
        "cache": settings.cache,
        "workers": str(settings.workers),
        "log-file": settings.log_file and os.path.abspath(settings.log_file),
        "log-format": settings.log_format,
        "log-level": settings.log_level,
        "metrics": settings.metrics and f"{worker_metrics.HOST}:0",
    }
    return [
        *(*PROGRAM, "--replace"),
        *(f"--{name}={value}" for name, value in options.items() if value),
        *("-o", f"subtype={settings.subtype},create_mask={settings.create_mask:03o}"),
    ]


def _serve(
    settings: Settings, place: Place, connect: Connect | None, ready: Callable[[], None]
) -> int:
    become_io_flusher()
    # Import first: that takes longer than the whole handover, during which programs wait.
    connect, probe = (connect, trio.lowlevel.checkpoint) if connect else _load_connect(settings)
    with _plain_errors():
        poller.run(_mounted, settings, place, connect, probe, ready)
    return 0


async def _mounted(
    settings: Settings,
    place: Place,
    connect: Connect,
    probe: Probe,
    ready: Callable[[], None],
) -> None:
    start_collecting_garbage()
    wishes, connected, serving = Wishes(), trio.Event(), trio.Event()
    workers: Workers | None = None
    handover = Handover(probe, is_unit=bool(own_unit()))

    def is_ready() -> None:
        log.info("%s", kernels.describe())
        log_unless_io_flusher()
        log.info(
            "cluster %s of etcd %s is mounted at %s", settings.cluster, settings.etcd, place.path,
            extra=fields(event="mounted", version=__version__),
        )  # fmt: skip
        calm_garbage_collector()
        keep_freed_memory()
        serving.set()
        if workers is None:
            ready()

    async with trio.open_nursery() as nursery:
        starting, starting_workers = trio.CancelScope(), trio.CancelScope()
        nursery.start_soon(_watch_signals, settings, place, wishes, connected, starting, handover)
        with starting, contextlib.ExitStack() as cleanup:
            journal = await _take_journal(settings, place, connect, probe)
            cleanup.callback(journal.leave)
            nursery.start_soon(_leave_when_safe, handover, journal, wishes)
            owner = journal.document["owner"]
            async with _connected(settings, connect, owner, journal) as namespace:
                workers = await _find_workers(settings, place, journal)
                connected.set()
                if settings.metrics:
                    await _start_metrics(
                        nursery, settings.metrics, namespace, place, journal, workers
                    )
                if trial_directory():
                    nursery.start_soon(_list_and_stop, place, serving, wishes)
                elif workers:
                    wishes.are_workers_in_use = workers.are_in_use
                    nursery.start_soon(_run_workers, workers, serving, ready, starting_workers)
                elif place.is_worker:
                    nursery.start_soon(_stop_when_unneeded, settings, place, serving, wishes)
                redirects = Redirects(workers, namespace, journal) if workers else None
                await serve(
                    place, journal, namespace, ready=is_ready, wishes=wishes, redirects=redirects
                )
                starting_workers.cancel()
                if workers and wishes.stop.is_set():
                    await workers.end()
        nursery.cancel_scope.cancel()
    if not connected.is_set():
        raise SheepError("stopped by a signal before the mount was ready")
    log.info("%s is %s", place.path, "left" if wishes.leave.is_set() else "unmounted")


async def _find_workers(settings: Settings, place: Place, journal: Journal) -> Workers | None:
    """Return the mount's workers, if it is to have any, or an earlier process has left some."""
    workers = Workers(place.path, settings.workers, place.worker_command, journal)
    if place.is_worker or not (workers.count or workers.mounted()):
        return None
    if place.kept is None:
        await trio.to_thread.run_sync(workers.refuse_others)
    return workers


async def _run_workers(
    workers: Workers, serving: trio.Event, ready: Callable[[], None], scope: trio.CancelScope
) -> None:
    with scope:
        await serving.wait()  # A worker ends if it finds no front.
        await workers.run(ready)


async def _stop_when_unneeded(
    settings: Settings, place: Place, serving: trio.Event, wishes: Wishes
) -> None:
    await serving.wait()  # Only then are the open files of the former process known.
    await wait_until_unneeded(place.path, settings.workers, wishes.is_in_use)
    wishes.stop.set()


async def _list_and_stop(place: Place, serving: trio.Event, wishes: Wishes) -> None:
    """End a trial once the kernel has had an answer from it. Raises OSError."""
    await serving.wait()
    await trio.to_thread.run_sync(os.listdir, place.path, abandon_on_cancel=True)
    wishes.stop.set()


async def _start_metrics(
    nursery: trio.Nursery,
    address: str,
    namespace: Namespace,
    place: Place,
    journal: Journal,
    workers: Workers | None,
) -> None:
    def export(listener: Listener) -> None:
        log.info("metrics are served at port %d", listener.port)
        if place.is_worker:
            journal.change({worker_metrics.PORT: listener.port})
        amend = partial(worker_metrics.add_workers, workers) if workers else None
        nursery.start_soon(Exporter(namespace.metrics, amend).serve, listener)

    try:
        listener = await TCP.listen(address)
    except (SheepError, OSError) as error:
        if place.kept is None:
            raise
        # The former process has left, so an exit would freeze all programs that use the mount.
        log.error("the mount goes on without metrics: %s", error)
        nursery.start_soon(_retry_metrics, address, export)
    else:
        export(listener)


async def _retry_metrics(address: str, export: Callable[[Listener], None]) -> None:
    """A former process that is stuck at a hung drive keeps its port until the drive answers."""
    while True:
        await trio.sleep(METRICS_AGAIN_S)
        with contextlib.suppress(SheepError, OSError):
            return export(await TCP.listen(address))


@contextlib.asynccontextmanager
async def _connected(
    settings: Settings,
    connect: Connect,
    owner: str,
    journal: Journal,
    probe: Probe = trio.lowlevel.checkpoint,
) -> AsyncIterator[Namespace]:
    """Connect to the cluster, retrying for as long as the command line says."""
    give_up = trio.current_time() + settings.wait_s
    is_told = False
    async with contextlib.AsyncExitStack() as stack:
        while True:
            try:
                await probe()
                namespace = await stack.enter_async_context(
                    connect(settings.etcd, settings.cluster, owner, journal)
                )
                break
            except UnreachableError as error:
                if trio.current_time() >= give_up:
                    raise
                if not is_told:
                    log.warning("waiting for the cluster: %s", error)
                    is_told = True
                await trio.sleep(AGAIN_S)
        yield namespace


async def _take_journal(
    settings: Settings, place: Place, connect: Connect, probe: Probe
) -> Journal:
    """Become the one process that serves the mount.

    Raises:
        UsageError: another one does, and is not to be replaced, or serves another cluster.
        SheepError: the cluster is unreachable, so the other process keeps serving; or the mount
            has ended meanwhile.
    """
    owner = f"{socket.gethostname()}:{os.getpid()}:{place.path}"
    file = create_file() if place.kept is None else place.kept.journal
    asked_at = None
    check_version(file)  # Before the process that can serve it is asked to leave.
    trial = Journal()
    if (settings.replace and keeper.server(file)) or (place.kept and settings.cluster_id):
        trial = _trial_journal(settings, file)
        await _reach_cluster(settings, place, connect, owner, probe, trial)
        # That may have taken minutes, and the process may be another one by now.
        if settings.replace and (process := keeper.server(file)):
            log.info("process %d is asked to leave %s", process, place.path)
            asked_at = trio.current_time()
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGUSR1)
    become = partial(keeper.become_server, file, wait=settings.replace)
    if not await trio.to_thread.run_sync(become, abandon_on_cancel=True):
        raise UsageError(
            f"{place.path} already has a sheepfs mount, served by process {keeper.server(file)}; "
            "--replace takes it over with all open files"
        )
    journal = Journal(file)
    if asked_at is not None and trio.current_time() - asked_at < LEAVE_S:
        journal.writes.fail_legacy()  # With a write in flight it would have waited longer.
    journal.writes.is_used = settings.cache == WRITEBACK
    if "owner" not in journal.document:
        journal.change({"owner": owner})
    if CLUSTER in trial.document and CLUSTER not in journal.document:
        journal.change({CLUSTER: trial.document[CLUSTER]})
    return journal


def _trial_journal(settings: Settings, file: int) -> Journal:
    """Return a journal that only identifies the mount: connecting with it checks the cluster."""
    trial, document = Journal(), peek(file)
    if settings.cluster_id:
        trial.change({CLUSTER: {"id": settings.cluster_id, "name": settings.cluster}})
    trial.change({key: document[key] for key in (CLUSTER, "owner", "init") if key in document})
    return trial


async def _reach_cluster(
    settings: Settings, place: Place, connect: Connect, owner: str, probe: Probe, trial: Journal
) -> None:
    """Wait until this process could serve the mount. Raises SheepError, also if the mount ends."""
    number = mountpoints.connection_at(place.path)

    def check_mount() -> None:
        if number is None or mountpoints.connection_at(place.path) != number:
            raise SheepError(f"{place.path} was unmounted before it could be taken over")

    async def check_and_probe() -> None:
        check_mount()  # The programs of a mount that has ended hang while we have its device.
        await probe()

    async with _connected(settings, connect, owner, trial, check_and_probe):
        check_mount()


async def _leave_when_safe(handover: Handover, journal: Journal, wishes: Wishes) -> None:
    await handover.wait(journal.file, lambda: wishes.is_in_use() or wishes.were_workers_in_use)
    notify(_STOPPING)
    wishes.leave.set()


async def _watch_signals(
    settings: Settings,
    place: Place,
    wishes: Wishes,
    connected: trio.Event,
    starting: trio.CancelScope,
    handover: Handover,
) -> None:
    with trio.open_signal_receiver(*_SIGNALS) as signals:
        async for number in signals:
            name = signal.Signals(number).name
            stays = settings.sigterm == STAY or handover.is_pending
            if not connected.is_set():
                starting.cancel()
            elif number == signal.SIGUSR1:
                wishes.were_workers_in_use = await trio.to_thread.run_sync(
                    wishes.are_workers_in_use
                )
                handover.ask()
            elif number == signal.SIGTERM and handover.absorb_sigterm():
                log.info("%s: %s stays mounted for the next process", name, place.path)
            elif wishes.stop.is_set() and place.is_worker:
                # Both its front and systemd may signal it. The front ends it if flushing hangs.
                log.info("%s: the worker is stopping already", name)
            elif wishes.stop.is_set():
                log.error("%s again: unmounting now, what was not flushed may be lost", name)
                place.unmount()
                os._exit(EXIT_FAILED)
            elif stays and number != signal.SIGQUIT and await _stays_in_use(wishes):
                users = await trio.to_thread.run_sync(describe_users, place.path)
                log.error(
                    "%s: %s is in use and stays mounted: %s. SIGQUIT unmounts it anyway",
                    name, place.path, users or "its users are unknown",
                )  # fmt: skip
            else:
                log.info("%s: stopping; a second signal does not wait for flushes", name)
                notify(_STOPPING)
                wishes.stop.set()


async def _stays_in_use(wishes: Wishes) -> bool:
    """Return whether programs have files open; the kernel reports a close a little later."""
    give_up = trio.current_time() + CLOSING_S
    while await trio.to_thread.run_sync(wishes.are_workers_in_use) or wishes.is_in_use():
        if trio.current_time() > give_up:
            return True
        await trio.sleep(CLOSING_S / 10)
    return False


@contextlib.contextmanager
def _plain_errors() -> Iterator[None]:
    """Unwrap expected errors from trio's exception groups; a bug keeps its whole group."""
    try:
        yield
    except BaseExceptionGroup as group:
        error = first_error(group)
        if isinstance(error, SheepError | OSError):
            raise error from group
        raise


def run() -> NoReturn:
    """Console-script entry point."""
    share_one_heap()
    run_program(main)


if __name__ == "__main__":
    run()

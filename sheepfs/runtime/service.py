"""Support for running as a service: readiness, common options, and exit."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import re
import resource
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from sheepfs import __version__
from sheepfs.core.addresses import etcd_addresses, socket_address
from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt, message
from sheepfs.runtime.host_settings import (
    CLUSTER_SETTINGS,
    TRIAL_VARIABLE,
    UNIT_VARIABLE,
    correct_service,
    files_of_unit,
    read_file,
)
from sheepfs.runtime.output_encoding import tolerate_missing_characters

DEFAULT_ETCD = "127.0.0.1:2379"
DEFAULT_CLUSTER = "default"
SETTINGS_FILE = "/etc/default/sheepfs"
"""Settings for all programs of a host; systemd passes them to the services."""
_T = TypeVar("_T")
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_PR_SET_IO_FLUSHER, _PF_MEMALLOC_NOIO = 57, 0x80000
_CAPABILITY_VERSION_3, _CAP_SYS_RESOURCE = 0x20080522, 24


def notify(state: str) -> None:
    """Tell the service manager (`READY=1`, `STOPPING=1`, `STATUS=…`); nothing without one.

    Source: sd_notify(3).
    """
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.connect(address)
            sock.sendall(state.encode())
    except OSError as error:
        logging.getLogger(__name__).warning("cannot notify the service manager: %s", error)


def run_program(main: Callable[[], int | None]) -> NoReturn:
    """Run a program's `main`, and exit with its return value or its SystemExit.

    Skips interpreter shutdown: on a busy machine grpc's threads have delayed it by a minute or more
    after everything was closed.
    """
    try:
        tolerate_missing_characters()
        apply_host_settings()
        code: object = main() or 0
    except SystemExit as error:
        code = error.code or 0
    except BaseException:
        print(*map(message, traceback.format_exc().splitlines()), sep="\n", file=sys.stderr)
        code = 1
    if not isinstance(code, int):
        print(message(code), file=sys.stderr)
        code = 1
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):
            # Broken pipe or full disk: output was lost.
            code = code or 1
    os._exit(code)


def own_unit() -> str:
    """Return the name of the sheepfs unit that has started this program; empty if none has."""
    return os.environ.get(UNIT_VARIABLE, "")


def trial_directory() -> str:
    """Return a scratch directory if this start is only a trial; otherwise an empty string.

    In a trial, the program starts as far as it can beside its running predecessor, and exits.
    """
    return os.environ.get(TRIAL_VARIABLE, "")


def apply_host_settings() -> None:
    """Warn of mistakes in this program's settings files, and correct what systemd has misread."""
    problems = []
    if unit := own_unit():
        paths = files_of_unit(SETTINGS_FILE, unit)
        # systemd reads the files as root. A service of another user may not be allowed to.
        files = [read_file(path) for path in paths if os.access(path, os.R_OK)]
        sys.argv[:] = correct_service(files, os.environ, sys.argv)
        problems = [problem for file in files for problem in (*file.errors, *file.warnings)]
    elif not os.environ.get("SHEEPFS_ETCD"):
        problems = read_file(SETTINGS_FILE).warnings
    for problem in problems:
        print(f"{Path(sys.argv[0]).name}: warning: {message(problem)}", file=sys.stderr)


def watch_settings(*names: str) -> Callable[[], bool]:
    """Return a function that tells whether a restart would give this service other settings."""

    def read() -> object:
        files = map(read_file, files_of_unit(SETTINGS_FILE, own_unit()))
        return [(file.errors, [file.values.get(name) for name in names]) for file in files]

    if not own_unit():
        return lambda: False
    at_start = read()
    return lambda: read() != at_start


def go_first_without_memory() -> None:
    """Have the OOM killer choose this program rather than a virtual machine."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def raise_open_files() -> None:
    """Object files stay open between requests: take as many descriptors as the system lets us."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def become_io_flusher() -> None:
    """Never wait for writeback to get memory: that of a loop device waits for this program.

    Threads that are started later inherit it. Source: prctl(2).
    """
    _prctl(_PR_SET_IO_FLUSHER, 1)


def drop_resource_capability() -> None:
    """Give up CAP_SYS_RESOURCE, before any thread is started; an I/O flusher stays one.

    With it a program overruns quotas, and fills the blocks that ext4 reserves for root.
    Source: capset(2).
    """
    import ctypes

    libc = ctypes.CDLL(None)
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    if libc.capget(header, sets) == 0 and sets[0] >> _CAP_SYS_RESOURCE & 1:
        # Effective, permitted and inheritable; the ambient set follows.
        sets[:3] = [each & ~(1 << _CAP_SYS_RESOURCE) for each in sets[:3]]
        if libc.capset(header, sets):
            logging.getLogger(__name__).warning("cannot give up CAP_SYS_RESOURCE")


def is_io_flusher(task: Path = Path("/proc/self")) -> bool:
    """Read a thread's flags: PR_GET_IO_FLUSHER would need the capability."""
    with suppress(OSError):
        flags = (task / "stat").read_bytes().rpartition(b")")[2].split()[6]
        return bool(int(flags) & _PF_MEMALLOC_NOIO)
    return False


def log_unless_io_flusher() -> None:
    """Say so if `become_io_flusher` was refused; for a program that has started."""
    if not is_io_flusher():
        logging.getLogger(__name__).info(
            "without CAP_SYS_RESOURCE, loop devices of this host may stall when memory is short"
        )


def _prctl(option: int, value: int) -> int:
    import ctypes

    return int(ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))))


def calm_garbage_collector() -> None:
    """Collect cycles rarely: the data path makes many short-lived objects and no cycles.

    Call this once all long-lived objects exist; they are never scanned again. Cycles that the rest
    of the program makes are left to `garbage.py`.
    """
    gc.unfreeze()  # A daemon that starts anew calls this again.
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


def keep_freed_memory() -> None:
    """Have malloc reuse the memory of large requests: fresh pages cost a fault for each 4 KiB.

    Source: mallopt(3). Other C libraries than glibc stay as they are.
    """
    import ctypes  # Imported late: sheepctl starts faster.

    with suppress(AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, 8 << 20)
        mallopt(_M_TRIM_THRESHOLD, 32 << 20)


def share_one_heap() -> None:
    """Have all threads allocate from one malloc arena; call this before any is started.

    Otherwise each worker thread that has once read a large buffer keeps that memory for itself, and
    a long transfer, which meets more of them, takes more. Source: mallopt(3).
    """
    import ctypes

    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def argument_type(parse: Callable[[str], _T]) -> Callable[[str], _T]:
    """Turn a parser that raises UsageError into an argparse type."""

    def convert(text: str) -> _T:
        try:
            return parse(text)
        except UsageError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def parse_mode(text: str) -> int:
    """Parse permission bits in octal, `644` or `0644`. Raises UsageError."""
    if not re.fullmatch(r"(?:0o?)?[0-7]{3}", text.strip()):
        raise UsageError(f"mode {excerpt(text)}: write three octal digits, like 644")
    return int(text, 8)


class Parser(argparse.ArgumentParser):
    """A parser in which a new option takes no abbreviation from older ones; see `added_in`."""

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        # argparse has no public hook for this. Each match begins with its action.
        matches = super()._get_option_tuples(option_string)
        rounds = [getattr(match[0], "added_in", 0) for match in matches]
        return [match for match, added in zip(matches, rounds, strict=True) if added == min(rounds)]


def added_in(generation: int, option: argparse.Action) -> None:
    """Mark an option of a `Parser` as younger than those of lower generations; unmarked is 0."""
    option.added_in = generation  # type: ignore[attr-defined]


def add_version(parser: argparse.ArgumentParser) -> None:
    """Add `--version`."""
    parser.add_argument(
        "--version", action="version", version=f"%(prog)s {__version__}", help="show the version"
    )


def add_cluster_options(parser: argparse.ArgumentParser, default: str | None = None) -> None:
    """Add `--etcd` and `--cluster`; `find_cluster` supplies their defaults."""
    parser.add_argument(
        "--etcd",
        metavar="HOST:PORT[,…]",
        default=default,
        help=f"etcd's members (default: SHEEPFS_ETCD, or {DEFAULT_ETCD})",
    )
    parser.add_argument(
        "--cluster",
        metavar="NAME",
        default=default,
        help=f"name of the cluster (default: SHEEPFS_CLUSTER, or {DEFAULT_CLUSTER})",
    )
    parser.add_argument(
        "--identity",
        metavar="DIR",
        default=default,
        help="directory with this program's certificate (default: SHEEPFS_IDENTITY, or none)",
    )


def add_metrics_option(parser: argparse.ArgumentParser) -> None:
    """Add `--metrics`."""
    parser.add_argument(
        "--metrics",
        metavar="ADDR:PORT",
        type=argument_type(lambda text: text and socket_address(text, "address")),
        help="serve Prometheus metrics over HTTP at this address (default: off)",
    )


def find_cluster(etcd: str | None, cluster: str | None) -> tuple[str, str]:
    """Return etcd's address and the cluster's name: as typed, or else as set on this host.

    The environment comes first. If it says where etcd is, the file is not read: its cluster may be
    another etcd's.

    Raises:
        UsageError: a bad address; or the file is needed, and something is wrong with it.
    """
    is_complete = (etcd and cluster) or os.environ.get("SHEEPFS_ETCD")
    file = {} if is_complete else _read_settings()
    found = [os.environ.get(name) or file.get(name) for name in CLUSTER_SETTINGS]
    addresses = etcd_addresses(etcd or found[0] or DEFAULT_ETCD)
    return addresses, (cluster or found[1] or DEFAULT_CLUSTER).strip()


def find_identity(directory: str | None) -> Path | None:
    """Return the directory with this program's certificate, as `find_cluster` finds the cluster.

    Raises:
        UsageError: the file is needed, and something is wrong with it.
    """
    file = {} if directory or os.environ.get("SHEEPFS_ETCD") else _read_settings()
    found = directory or os.environ.get("SHEEPFS_IDENTITY") or file.get("SHEEPFS_IDENTITY")
    return Path(found) if found else None


def _read_settings() -> dict[str, str]:
    return read_file(SETTINGS_FILE).checked()

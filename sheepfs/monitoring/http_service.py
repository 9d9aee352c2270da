"""Code shared by the HTTP services: listening and shutdown."""

from __future__ import annotations

import argparse
import ipaddress
import logging
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import trio

from sheepfs.core.addresses import socket_address
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.core.quoting import message
from sheepfs.monitoring.logs import log_to_stderr
from sheepfs.net.transport import TCP
from sheepfs.runtime.extras import install_command
from sheepfs.runtime.service import argument_type, find_cluster, find_identity, notify
from sheepfs.runtime.tasks import plain_errors

if TYPE_CHECKING:
    from starlette.types import ASGIApp

IDLE_S = 20
"""Timeout for an idle connection, including one whose headers do not arrive."""
STUCK_S = 60
"""Timeout for a peer that stops reading, since it may hold up a disk."""
STOP_S = 30
"""Grace period for requests in flight at shutdown."""


class Endpoint(NamedTuple):
    """Where something is served; without a certificate it is plain HTTP."""

    address: str
    certificate: Path | None = None
    key: Path | None = None


def add_endpoint_options(parser: argparse.ArgumentParser, listen: str, danger: str) -> None:
    """Add `--listen` and what belongs to it.

    Args:
        listen: where it is served by default.
        danger: the risk of serving without HTTPS, for the help text.
    """
    parser.add_argument(
        "--listen",
        metavar="ADDR:PORT",
        type=argument_type(lambda text: socket_address(text, "address")),
        default=listen,
        help=f"where to serve (default {listen})",
    )
    parser.add_argument("--tls-cert", metavar="FILE", type=Path, help="certificate for HTTPS (PEM)")
    parser.add_argument("--tls-key", metavar="FILE", type=Path, help="its key")
    parser.add_argument(
        "--no-tls",
        action="store_true",
        help=f"serve other hosts without HTTPS: {danger}",
    )


def find_endpoint(args: argparse.Namespace) -> Endpoint:
    """Return where to serve. Raises UsageError: bad options, or other hosts without HTTPS."""
    host, _, port = args.listen.rpartition(":")
    if not host or not port.isdecimal():
        raise UsageError(f"--listen {args.listen}: use ADDR:PORT")
    if (args.tls_cert is None) != (args.tls_key is None):
        raise UsageError("--tls-cert and --tls-key belong together")
    try:
        is_local = ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError as error:
        raise UsageError(f"--listen {args.listen}: not a valid address") from error
    if not is_local and args.tls_cert is None and not args.no_tls:
        raise UsageError(
            f"--listen {args.listen} serves other hosts: give --tls-cert and --tls-key, or --no-tls"
        )
    return Endpoint(args.listen, args.tls_cert, args.tls_key)


def demand(extra: str, *modules: str) -> None:
    """Raise UsageError unless the modules of a package extra are installed."""
    if lacking := [name for name in modules if not find_spec(name)]:
        raise UsageError(
            f"the extra [{extra}] is not installed ({', '.join(lacking)}):"
            f" run {install_command(lacking)}"
        )


async def serve(
    app: ASGIApp,
    endpoint: Endpoint,
    stopped: Callable[[], Awaitable[None]],
    *,
    task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `stopped` returns; `started` with the URLs.

    Raises:
        UsageError: the address cannot be listened at, or the certificate cannot be read.
    """
    # Imported late: --help needs none of it.
    from hypercorn.config import Config, Sockets
    from hypercorn.trio import serve as serve_http

    config = Config()
    config.bind = [endpoint.address]
    if endpoint.certificate is not None:
        config.certfile, config.keyfile = str(endpoint.certificate), str(endpoint.key)
    config.alpn_protocols = ["http/1.1"]
    config.errorlog = logging.getLogger("hypercorn")
    config.errorlog.setLevel(logging.WARNING)
    config.include_server_header = False
    config.keep_alive_timeout = IDLE_S
    config.graceful_timeout = STOP_S
    create_sockets = config.create_sockets

    def create_with_limit() -> Sockets:
        sockets = create_sockets()
        for one in (*sockets.secure_sockets, *sockets.insecure_sockets):
            # Connections inherit this. Nothing above TCP can end one that is blocked in a write.
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STUCK_S * 1000)
        return sockets

    config.create_sockets = create_with_limit  # type: ignore[method-assign]
    try:
        with plain_errors():
            await serve_http(
                app,  # type: ignore[arg-type]
                config,
                shutdown_trigger=stopped,
                task_status=task_status,
                mode="asgi",
            )
    except OSError as error:
        raise UsageError(f"cannot serve at {endpoint.address}: {error}") from error


@contextmanager
def stop_signals(log: logging.Logger) -> Iterator[Callable[[], Awaitable[None]]]:
    """Catch SIGTERM and SIGINT, and yield a function that waits for one."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:

        async def stopped() -> None:
            number = await anext(signals)
            log.info("got %s", signal.Signals(number).name)
            notify("STOPPING=1")

        yield stopped


def run_service(
    parser: argparse.ArgumentParser,
    main: Callable[[argparse.Namespace], Awaitable[None]],
    *,
    check: Callable[[argparse.Namespace], object],
    extra: str,
    modules: Sequence[str],
) -> int:
    """Parse and `check` the command line, run `main`, and return the exit code.

    Args:
        extra: the package's extra that installs the HTTP server and the other required `modules`.
    """
    args = parser.parse_args()
    log_to_stderr(args.log_format, args.log_level)
    try:
        demand(extra, "hypercorn", "starlette", *modules)
        args.etcd, args.cluster = find_cluster(args.etcd, args.cluster)
        check_cluster_name(args.cluster)
        TCP.use_identity(find_identity(args.identity))
        check(args)
        trio.run(main, args)
    except (SheepError, OSError) as error:
        print(f"{parser.prog}: {message(error)}", file=sys.stderr)
        return 2 if isinstance(error, UsageError) else 1
    except KeyboardInterrupt:
        return 130
    return 0

"""Serve the services with gRPC, at the sockets where kubelet and the sidecars look for them."""

from __future__ import annotations

import fcntl
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc

from sheepfs.core.errors import SheepError, UsageError
from sheepfs_csi.backend import Backend
from sheepfs_csi.controller import Controller
from sheepfs_csi.identity import DRIVER, Identity, Registration
from sheepfs_csi.messages import SERVICES, Message, Reply, classes_of
from sheepfs_csi.node import Node
from sheepfs_csi.status import CallError, code_of

log = logging.getLogger(__name__)

THREADS = 64
"""Calls for volumes whose I/O stalls must leave some for the others."""
STOP_S = 30.0
_CHANGES = re.compile("Create|Delete|Expand|(?i:stage|publish)")


def endpoint_in(kubelet_dir: Path) -> Path:
    """Return the socket of the CSI services."""
    return kubelet_dir / "plugins" / DRIVER / "csi.sock"


def method_of(service: object, call: str) -> Callable[[Message], Reply]:
    """Return the method that serves a call: `create_volume` for CreateVolume."""
    method: Callable[[Message], Reply] = getattr(
        service, re.sub(r"\B([A-Z])", r"_\1", call).lower()
    )
    return method


def _handler(service: object, call: str) -> Any:
    method, (request_class, response_class) = method_of(service, call), classes_of(call)

    def handle(request: Message, context: Any) -> Message:
        # Never the whole request: it may hold secrets.
        names = ("name", "volume_id", "snapshot_id")
        what = " ".join([call, *filter(None, (getattr(request, name, "") for name in names))])
        try:
            response = response_class(**method(request))
        except Exception as error:
            is_expected = isinstance(error, CallError | SheepError | OSError)
            code = code_of(error)
            log.warning("%s: %s: %s", what, code.name, error, exc_info=not is_expected)
            return context.abort(code, str(error))
        log.log(logging.INFO if _CHANGES.search(call) else logging.DEBUG, "%s: done", what)
        return response

    return grpc.unary_unary_rpc_method_handler(
        handle, request_class.FromString, response_class.SerializeToString
    )


@contextmanager
def _listening(socket: Path, services: Mapping[str, object]) -> Iterator[None]:
    handlers = [
        grpc.method_handlers_generic_handler(
            name, {call: _handler(service, call) for call in SERVICES[name]}
        )
        for name, service in services.items()
    ]
    server = grpc.server(ThreadPoolExecutor(THREADS), handlers)
    socket.parent.mkdir(parents=True, exist_ok=True)
    # kubelet registers a driver again only when its socket is a new file.
    socket.unlink(missing_ok=True)
    try:
        server.add_insecure_port(f"unix:{socket}")
    except RuntimeError as error:
        raise UsageError(f"cannot serve at {socket}: {error}") from error
    server.start()
    try:
        yield
    finally:
        server.stop(STOP_S).wait()


@contextmanager
def serving(backend: Backend, mountpoint: Path, kubelet_dir: Path) -> Iterator[Path]:
    """Serve for the block, and yield the endpoint. Raises UsageError: another driver serves it."""
    endpoint = endpoint_in(kubelet_dir)
    endpoint.parent.mkdir(parents=True, exist_ok=True)
    services = {
        "csi.v1.Identity": Identity(mountpoint),
        "csi.v1.Controller": Controller(backend),
        "csi.v1.Node": Node(backend, mountpoint),
    }
    registration = {"pluginregistration.Registration": Registration(endpoint)}
    with ExitStack() as stack:
        directory = os.open(endpoint.parent, os.O_RDONLY)
        stack.callback(os.close, directory)
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(f"another sheepfs-csi serves {endpoint}") from None
        stack.enter_context(_listening(endpoint, services))
        registry = kubelet_dir / "plugins_registry"
        stack.enter_context(_listening(registry / f"{DRIVER}-reg.sock", registration))
        yield endpoint

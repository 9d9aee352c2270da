"""A loopback proxy in front of an S3 server, which fails the requests that a test picks."""

from __future__ import annotations

import http.client
import re
import socket
import ssl
import struct
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from email.message import Message
from enum import Enum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from fakes.s3_server import APPENDER
from sheepfs.admin.backup.targets.store import S3Access

WAIT_S = 120.0


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: Message
    body: bytes

    @property
    def deletes(self) -> bool:
        return self.method == "DELETE" or self.path.endswith("?delete")

    @property
    def keys(self) -> list[str]:
        """Those that DeleteObjects names, as in its XML."""
        return re.findall(r"<Key>(.*?)</Key>", self.body.decode())

    @property
    def changes(self) -> bool:
        return self.method == "PUT" or self.deletes


@dataclass(frozen=True)
class Reply:
    """An answer in place of the server's, which does not see the request."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


class Fault(Enum):
    RESET = auto()
    """The connection is reset, and the server sees nothing."""
    LOST_REPLY = auto()
    """The server carries the request out; then the connection is reset."""
    SHORT = auto()
    """The connection ends in the middle of the reply's body."""
    STALLED = auto()
    """The reply stops in the middle of its body, until the client gives up."""
    DAMAGED = auto()
    """A bit of the request's body is flipped."""


def error(status: int, code: str, message: str = "", more: str = "") -> Reply:
    """Return an error as S3 words it; `more` is further XML."""
    xml = f"<Error><Code>{code}</Code><Message>{message}</Message>{more}</Error>"
    return Reply(status, xml.encode())


def not_deleted(request: Request, code: str) -> Reply:
    """Return Amazon's refusal of DeleteObjects: status 200, and an error for each object."""
    errors = "".join(f"<Error><Key>{key}</Key><Code>{code}</Code></Error>" for key in request.keys)
    return Reply(200, f"<DeleteResult>{errors}</DeleteResult>".encode())


SLOW_DOWN = error(503, "SlowDown", "Please reduce your request rate.")
FULL = error(507, "XMinioStorageFull", "Storage backend has reached its minimum free threshold.")
Rule = Callable[[Request], Reply | Fault | None]


class S3Proxy(ThreadingHTTPServer):
    """Serves within `with`, and lets `S3Server.appender` delete nothing.

    Attributes:
        rule: says what happens to each request; None forwards it. It may block, to hold one back.
        seen: the method and the path of each request so far.
        connections: those that are open, or whose last request is still being carried out.
    """

    request_queue_size = 128

    def __init__(self, upstream_port: int, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream_port, self.tls = upstream_port, tls
        self.rule: Rule = lambda request: None
        self.seen: list[tuple[str, str]] = []
        self._bodies: list[int] = []
        self.connections: set[object] = set()
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"

    def __enter__(self) -> S3Proxy:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    @property
    def moved_bytes(self) -> int:
        """Those of all bodies so far, in both directions; also of requests that were cut off."""
        return sum(self._bodies)

    def access(self, access: S3Access) -> S3Access:
        """Return these credentials with the proxy as their endpoint."""
        return replace(access, endpoint=self.endpoint)

    def fail_next(self, *failures: Reply | Fault | None) -> None:
        """Do this to the next requests, and forward the later ones."""
        left = iter(failures)
        self.rule = lambda request: next(left, None)

    def finish_request(self, request, client_address) -> None:
        self.connections.add(client_address)
        # Clients are killed, and refuse certificates.
        with suppress(OSError):
            if self.tls:
                request = self.tls.wrap_socket(request, server_side=True)
            with request:
                super().finish_request(request, client_address)
        self.connections.discard(client_address)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: S3Proxy

    def _serve(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        request = Request(self.command, self.path, self.headers, self.rfile.read(length))
        self.server._bodies.append(len(request.body))
        if len(request.body) < length:
            return self._reset()
        self.server.seen.append((request.method, request.path))
        failure = self.server.rule(request)
        if failure is Fault.RESET:
            return self._reset()
        if failure is Fault.DAMAGED:
            request = replace(request, body=request.body[:-1] + bytes([request.body[-1] ^ 1]))
        reply = failure if isinstance(failure, Reply) else self._forward(request)
        if failure is Fault.LOST_REPLY:
            return self._reset()
        self.server._bodies.append(len(reply.body))
        self.send_response_only(reply.status)
        for name, text in reply.headers.items():
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, text)
        self.send_header("Content-Length", str(len(reply.body)))
        self.end_headers()
        if failure in (Fault.SHORT, Fault.STALLED):
            self.close_connection = True
            self.wfile.write(reply.body[: len(reply.body) // 2])
            if failure is Fault.STALLED:
                self.rfile.read()
        elif request.method != "HEAD":
            self.wfile.write(reply.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _forward(self, request: Request) -> Reply:
        if request.deletes and APPENDER.access_key in request.headers["Authorization"]:
            denied = "AccessDenied"
            return not_deleted(request, denied) if request.body else error(403, denied)
        # The signature covers Host, so that stays the proxy's.
        headers = {name: text for name, text in request.headers.items() if name != "Expect"}
        server = http.client.HTTPConnection("127.0.0.1", self.server.upstream_port, timeout=WAIT_S)
        with closing(server):
            server.request(request.method, request.path, request.body or None, headers)
            reply = server.getresponse()
            return Reply(reply.status, reply.read(), dict(reply.getheaders()))

    def _reset(self) -> None:
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close_connection = True

    def log_message(self, *_: object) -> None:
        pass

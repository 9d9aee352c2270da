"""A webhook and a mail server on loopback, which keep what they get."""

from __future__ import annotations

import email
import email.policy
import json
import socketserver
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

from sheepfs.identity.authority import Authority
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, handler, host, port):
        super().__init__((host, port), handler)
        self.address = f"{host}:{self.server_address[1]}"
        self.status = 200
        self.paths = []
        self.starttls = None
        """For mail: a TLS context, to which a client must switch before it logs in."""
        self.messages = []
        """(title, body) of all that were accepted."""


class _Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        content = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.status
        self.server.paths.append(self.path)
        if status == 200:
            self.server.messages.append((content["title"], content["message"]))
        # As real servers do, it quotes the request in its error.
        self.send_response(status, f"about {self.path}")
        self.send_header("Location", "/elsewhere")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class _Mail(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 hello\r\n")
        needs_tls = self.server.starttls is not None
        while line := self.rfile.readline():
            verb, reply = line[:4].upper(), b"250 ok"
            if verb == b"EHLO":
                reply = b"250-hello\r\n250 " + (b"STARTTLS" if needs_tls else b"AUTH PLAIN")
            elif needs_tls and verb == b"STAR":
                self.start_tls()
                needs_tls = False
                continue
            elif needs_tls and verb != b"QUIT":
                reply = b"530 use STARTTLS first"
            elif verb == b"AUTH":
                reply = b"235 ok" if self.server.status == 200 else b"535 wrong: " + line.strip()
            elif verb == b"DATA":
                self.wfile.write(b"354 go on\r\n")
                data = b"".join(iter(lambda: self.rfile.readline() or b".\r\n", b".\r\n"))
                mail = email.message_from_bytes(data, policy=email.policy.default)
                self.server.messages.append((mail["Subject"], mail.get_body().get_content()))
            elif verb == b"QUIT":
                reply = b"221 bye"
            self.wfile.write(reply + b"\r\n")

    def start_tls(self):
        self.wfile.write(b"220 go on\r\n")
        self.finish()
        self.request = self.server.starttls.wrap_socket(self.request, server_side=True)
        self.setup()

    def finish(self):
        super().finish()
        if isinstance(self.request, ssl.SSLSocket):
            self.request.close()  # The server knows only the plain socket.


@contextmanager
def _serving(handler, tls=None, host="127.0.0.1", port=0):
    with _Server(handler, host, port) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def private_tls(directory):
    """Return a context for servers on loopback, and the file of the new CA that vouches for it."""
    Authority.create("private").issue("node-1", "server", directory, addresses=["127.0.0.1"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / CERTIFICATE, directory / KEY)
    return tls, directory / AUTHORITY


def webhook(tls=None):
    return _serving(_Webhook, tls)


def mail_server(host="127.0.0.1", port=0):
    """Another host than the default is for a network namespace of the test's own."""
    return _serving(_Mail, host=host, port=port)

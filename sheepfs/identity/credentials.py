"""This program's identity: certificate, key and authority, read from a directory."""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.x509.oid import NameOID

from sheepfs.core.errors import UsageError
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY, read_pem
from sheepfs.identity.roles import Role
from sheepfs.identity.sealing import PayloadKey
from sheepfs.identity.verification import verify_for

log = logging.getLogger(__name__)

ETCD_PEER = "member.etcd.sheepfs"
"""A name in the certificates of hosts whose etcd may be a member of the cluster's."""
TOKEN = "a host that joins"
"""The name in the certificate of a token."""


class Peer(NamedTuple):
    """The subject of a certificate.

    Attributes:
        id: the same in all certificates that it ever gets.
        until: when it expires, in seconds since 1970.
        addresses: of an etcd member that uses it.
        authority: id of the authority that signed it.
    """

    id: str
    role: Role
    name: str
    until: float
    addresses: tuple[str, ...] = ()
    authority: str = ""

    @property
    def is_token(self) -> bool:
        """Whether it is only good for getting a certificate."""
        return self.name == TOKEN

    @property
    def is_over(self) -> bool:
        """Whether it has expired."""
        return self.until < time.time()


class Identity:
    """The credentials with which a program authenticates itself and verifies its peers.

    Files that are replaced are read anew, so that a certificate is renewed without a restart.

    Attributes:
        me: what this program's certificate says.
        trusts_until: when the last of its trusted authorities expires.
        payloads: encrypts what it sends to several nodes.
    """

    def __init__(self, directory: Path) -> None:
        """Read it. Raises UsageError: something is missing, or does not belong together."""
        self.directory = directory
        self.payloads = PayloadKey()
        self._refused: list[int] | None = None
        self._read()

    def client(self) -> ssl.SSLContext:
        """Return the client context: TLS 1.3, to peers certified by the same authority."""
        self._read_again()
        return self._client

    def server(self) -> ssl.SSLContext:
        """Return the corresponding server context."""
        self._read_again()
        return self._server

    def _read(self) -> None:
        self._read_at = self._changed()
        self.me = describe(self.directory)
        self._client = _context(self.directory, ssl.PROTOCOL_TLS_CLIENT)
        self._server = _context(self.directory, ssl.PROTOCOL_TLS_SERVER)
        authorities = self._client.get_ca_certs()
        self.trusts_until = max(map(_end, authorities), default=0.0)
        # Only frames may follow the greeting, and sessions are never resumed.
        self._server.num_tickets = 0

    def _read_again(self) -> None:
        if (changed := self._changed()) != self._read_at:
            try:
                if not self.me.is_over:
                    verify_for(self.directory, read_pem(self.directory / CERTIFICATE))
                self._read()
            except (UsageError, OSError, ValueError) as error:
                # It is tried again, since it may become valid.
                if changed != self._refused:
                    log.warning("keeping the previous certificate: %s", error)
                self._refused = changed

    def _changed(self) -> list[int]:
        with suppress(OSError):
            files = (AUTHORITY, CERTIFICATE, KEY)
            return [(self.directory / file).stat().st_mtime_ns for file in files]
        return []


def _context(directory: Path, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Peers are verified by authority and role, not by address.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        for name in (KEY, AUTHORITY):
            read_pem(directory / name)  # OpenSSL would search a disk image to its end.
        context.load_cert_chain(directory / CERTIFICATE, directory / KEY)
        context.load_verify_locations(directory / AUTHORITY)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"{directory} holds no identity: {reason}") from error
    return context


def describe(directory: Path) -> Peer:
    """Return what the certificate in a directory says. Raises UsageError: there is none."""
    try:
        return read_certificate(read_pem(directory / CERTIFICATE))
    except (OSError, ValueError) as error:
        raise UsageError(f"{directory} holds no identity: {error}") from error


def is_early(directory: Path) -> bool:
    """Return whether a directory has a certificate that is not valid yet."""
    with suppress(OSError, ValueError):
        certificate = x509.load_pem_x509_certificate(read_pem(directory / CERTIFICATE))
        return certificate.not_valid_before_utc.timestamp() > time.time()
    return False


def read_certificate(pem: bytes) -> Peer:
    """Return what a certificate says. Raises ValueError: it is none that this version knows."""
    certificate = x509.load_pem_x509_certificate(pem)
    (name,) = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    addresses: tuple[str, ...] = ()
    with suppress(x509.ExtensionNotFound):
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        known_as_host = (str(address.value) for address in found.value)
        addresses = tuple(address for address in known_as_host if address != ETCD_PEER)
    until = certificate.not_valid_after_utc.timestamp()
    id_, authority = common_name(certificate.subject), common_name(certificate.issuer)
    return Peer(id_, role_of(id_), str(name.value), until, addresses, authority)


def common_name(name: x509.Name) -> str:
    """Return the id in a name. Raises ValueError: it has none, or several."""
    (found,) = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(found.value)


def whose(certificate: Mapping[str, Any]) -> Peer:
    """Return what a verified certificate (`getpeercert`) says.

    Raises:
        ValueError: it has no role that this version knows.
    """
    subject, issuer = (
        {key: value for part in certificate.get(name, ()) for key, value in part}
        for name in ("subject", "issuer")
    )
    id_, name = str(subject.get("commonName")), str(subject.get("organizationalUnitName"))
    authority = str(issuer.get("commonName"))
    return Peer(id_, role_of(id_), name, _end(certificate), authority=authority)


def _end(certificate: Mapping[str, Any]) -> float:
    """Return the expiry time of a certificate as decoded by `ssl`."""
    return float(ssl.cert_time_to_seconds(certificate.get("notAfter", "")))


def role_of(id_: str) -> Role:
    """Return the role that an id names. Raises ValueError: none that this version knows."""
    return Role(id_.partition("-")[0])

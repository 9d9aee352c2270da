"""The cluster's certificate authority, which issues the certificates of its programs.

Always holds:
- A certificate names a role and whom it was made for. Storage daemons and mounts know each other
  by the role, not by addresses, which change; etcd's clients go by the address.
- The common name is an id, `<role>-<8 hex digits>`, that a renewed certificate keeps. It is the
  user name in etcd, and revocations refer to it.
- An authority has an id of its own, too: a cluster has two while one takes over from the other. (In
  clusters created by older versions, the first one's id is just `authority`.)
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from sheepfs.core.errors import UsageError
from sheepfs.identity import succession
from sheepfs.identity.credentials import ETCD_PEER, common_name, role_of
from sheepfs.identity.files import AUTHORITY, AUTHORITY_KEY, read_pem, write, write_identity
from sheepfs.identity.private_key import PrivateKey, PublicKey, load_private, make_key, private_pem
from sheepfs.identity.roles import Role

AUTHORITY_DAYS = 3650
DAYS = 365
"""Certificates are renewed when a third of this is left."""
_CLOCK_SKEW = timedelta(hours=1)
"""Certificates are backdated by this much, since a host's clock may be behind."""


class Authority:
    """Signs certificates of one cluster.

    Args:
        certificate: its own, which all programs of the cluster have.
    """

    def __init__(self, certificate: x509.Certificate, key: PrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @property
    def id(self) -> str:
        """The authority's unique id."""
        return common_name(self._certificate.subject)

    @property
    def certificate(self) -> str:
        """Its certificate, in PEM."""
        return self._certificate.public_bytes(Encoding.PEM).decode()

    @classmethod
    def create(cls, cluster: str) -> Authority:
        """Make the authority of a new cluster."""
        key = make_key()
        id_ = f"authority-{secrets.token_hex(4)}"
        name = _name(f"authority of the cluster {cluster}"[:64], id_)
        usage = x509.KeyUsage(
            digital_signature=False, content_commitment=False, key_encipherment=False,
            data_encipherment=False, key_agreement=False, key_cert_sign=True, crl_sign=True,
            encipher_only=False, decipher_only=False,
        )  # fmt: skip
        certificate = (
            _builder(name, name, key.public_key(), AUTHORITY_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
            .sign(key, hashes.SHA256())
        )
        return cls(certificate, key)

    @classmethod
    def load(cls, directory: Path) -> Authority:
        """Read what `save` wrote. Raises UsageError: it is not there, or damaged."""
        try:
            files = {"certificate": AUTHORITY, "key": AUTHORITY_KEY}
            return cls.unpack(
                {what: read_pem(directory / file).decode() for what, file in files.items()}
            )
        except (OSError, ValueError, UsageError) as error:
            raise UsageError(f"{directory} holds no authority: {error}") from error

    def pack(self) -> dict[str, str]:
        """Return the certificate and key, for `unpack`."""
        return {"certificate": self.certificate, "key": private_pem(self._key).decode()}

    @classmethod
    def unpack(cls, content: Mapping[str, str]) -> Authority:
        """Return what `pack` packed. Raises UsageError: it is something else."""
        try:
            certificate = x509.load_pem_x509_certificate(content["certificate"].encode())
            key = load_private(content["key"].encode())
        except (ValueError, TypeError, LookupError) as error:
            raise UsageError(f"this is not an authority: {error}") from error
        return cls(certificate, key)

    def save(self, directory: Path) -> None:
        """Write it into a directory that has none. Raises UsageError: there is one, or OSError."""
        write(directory / AUTHORITY_KEY, private_pem(self._key), 0o600)
        write(directory / AUTHORITY, self.certificate.encode(), 0o644)

    def endorse(self, successor: Authority) -> str:
        """Return the signature by which those who trust this authority trust its successor."""
        return succession.endorse(self._key, successor.certificate)

    def issue(
        self,
        id_: str,
        name: str,
        directory: Path,
        days: int = DAYS,
        addresses: Sequence[str] = (),
        trusted: str = "",
    ) -> None:
        """Write an identity into a directory that has none, with a key of its own.

        Args:
            trusted: certificates of the authorities that it is to trust; empty: this one.

        Raises UsageError: there is one, the directory cannot be written; or as `certify`.
        """
        key = make_key()
        certificate = self.certify(id_, name, key.public_key(), days, addresses)
        authorities = (trusted or self.certificate).encode()
        write_identity(directory, private_pem(key), certificate, authorities)

    def certify(
        self,
        id_: str,
        name: str,
        key: PublicKey,
        days: int = DAYS,
        addresses: Sequence[str] = (),
    ) -> bytes:
        """Return a certificate, in PEM, for a public key.

        Args:
            id_: the subject's, from `new_id`; reuse an id to renew its certificate.
            name: the subject's display name; up to 64 characters.
            addresses: IP addresses or host names of an etcd member that also uses it.

        Raises:
            UsageError: the name is too long, or an address is invalid.
        """
        if not 0 < len(name) <= 64:
            raise UsageError(f"name {name!r}: use 1 to 64 characters")
        try:
            return self._sign(id_, name, key, days, addresses)
        except (ValueError, TypeError) as error:
            raise UsageError(f"not valid in a certificate: {error}") from error

    def _sign(
        self, id_: str, name: str, key: PublicKey, days: int, addresses: Sequence[str]
    ) -> bytes:
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if role_of(id_) is Role.NODE:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        # Etcd's peer port accepts only certificates that name ETCD_PEER.
        known_at = [_address(address) for address in (*addresses, *([ETCD_PEER] * bool(addresses)))]
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            _builder(_name(name, id_), self._certificate.subject, key, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(issuer, critical=False)
        )
        if known_at:
            names = x509.SubjectAlternativeName(known_at)
            builder = builder.add_extension(names, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)


def new_id(role: Role) -> str:
    """Return an id for a new identity."""
    return f"{role.value}-{secrets.token_hex(4)}"


def _address(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def _name(name: str, id_: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "sheepfs"),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, name),
            x509.NameAttribute(NameOID.COMMON_NAME, id_),
        ]
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=days))
    )

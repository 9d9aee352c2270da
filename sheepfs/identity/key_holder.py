"""How a `node` or `admin` identity keeps the cluster key, and passes it to another.

To *wrap* the cluster key is to seal it with a key that is derived from identities' private keys.

Always holds:
- Only an identity itself can make or open its own copy, so a copy may be stored anywhere.
- The key passes only between two certificates of these roles. Each side checks the other's against
  the authorities in its own directory, and relies on neither etcd nor the connection.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import ECDH
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from sheepfs.core.errors import UsageError
from sheepfs.identity.cluster_key import KEY_BYTES, ClusterKey, SealError
from sheepfs.identity.credentials import describe, read_certificate
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY, read_pem, write
from sheepfs.identity.private_key import PublicKey, load_private
from sheepfs.identity.roles import Role
from sheepfs.identity.verification import CertificateError, verify
from sheepfs.runtime import durable

ROLES = (Role.NODE, Role.ADMIN)
"""The roles that get the cluster key."""
PIN_SUFFIX = ".cluster-key"
_LABEL = "cluster key"


class Wrapping:
    """Wraps cluster keys under a secret that one identity has, or two share."""

    def __init__(self, secret: bytes, purpose: bytes) -> None:
        self._key = ClusterKey(HKDF(SHA256(), KEY_BYTES, None, purpose).derive(secret))

    def wrap(self, key: ClusterKey) -> bytes:
        """Return the key, encrypted and authenticated, in ASCII."""
        return self._key.seal(_LABEL, key.text.encode())

    def unwrap(self, wrapped: bytes) -> ClusterKey | None:
        """Return what `wrap` was given; None if this is anything else."""
        with suppress(SealError):
            return ClusterKey.parse(self._key.open(_LABEL, wrapped).decode())
        return None


class KeyHolder:
    """The identity in a directory. Raises UsageError: there is none.

    Attributes:
        own: wraps the copies that only this identity opens.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.me = describe(directory)
        try:
            self.certificate = read_pem(directory / CERTIFICATE).decode()
            self._authorities = read_pem(directory / AUTHORITY)
            self._private = load_private(read_pem(directory / KEY))
        except (OSError, ValueError) as error:
            raise UsageError(f"{directory} holds no identity: {error}") from error
        secret = b"%x" % self._private.private_numbers().private_value
        self.own = Wrapping(secret, b"sheepfs own copy")

    def shared_with(self, certificate: str, revoked: Collection[str]) -> Wrapping:
        """Return the wrapping that only this identity and the owner of a certificate have.

        Raises CertificateError: that certificate may neither get nor give the cluster key.
        """
        try:
            pem = certificate.encode()
            peer = read_certificate(pem)
            public = x509.load_pem_x509_certificate(pem).public_key()
            if not isinstance(public, PublicKey):
                raise ValueError("its key was not made by sheepfs")
            verify(pem, public, self._authorities, time.time(), time.time())
            secret = self._private.exchange(ECDH(), public)
        except ValueError as error:
            raise CertificateError(f"not a certificate of this cluster: {error}") from error
        if peer.role not in ROLES:
            raise CertificateError(f"the role {peer.role.value} does not get the cluster key")
        if peer.id in revoked:
            raise CertificateError(f"{peer.name} ({peer.id}) was revoked")
        return Wrapping(secret, b"sheepfs key transfer")

    def pin_file(self, cluster: str) -> Path:
        """Return where this identity keeps its copy of a cluster's key outside of etcd."""
        return self._directory / f"{cluster}{PIN_SUFFIX}"

    def pinned(self, cluster: str) -> ClusterKey | None:
        """Return the key in `pin_file`. Raises UsageError: the file is there, but unreadable."""
        path = self.pin_file(cluster)
        try:
            return self.own.unwrap(path.read_bytes())
        except FileNotFoundError:
            return None
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from error

    def pin(self, cluster: str, key: ClusterKey) -> None:
        """Write `pin_file`, atomically. Raises UsageError."""
        path = self.pin_file(cluster)
        new = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
        # All may read it: it is of use only to those who can read the identity's private key.
        write(new, self.own.wrap(key), 0o644)
        try:
            durable.replace(new, path)
        except OSError as error:
            new.unlink(missing_ok=True)
            raise UsageError(f"cannot replace {path}: {error.strerror}") from error

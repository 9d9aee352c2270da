"""Which authorities an identity may begin to trust.

Etcd lists the authorities, but whoever could add one there could certify himself as a node. So a
new authority counts only with an *endorsement*: its predecessor's signature of its certificate.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.files import AUTHORITY, read_pem
from sheepfs.identity.private_key import PrivateKey, PublicKey

_PURPOSE = b"sheepfs next authority\n"


def endorse(key: PrivateKey, successor: str) -> str:
    """Return an authority's endorsement of its successor's certificate."""
    return key.sign(_PURPOSE + successor.encode(), ECDSA(SHA256())).hex()


def checked_authorities(security: SecurityRecord, identity: Path) -> str:
    """Return the certificates of the authorities that etcd lists; empty if it lists none.

    Raises:
        TerminalError: the identity trusts neither one of them nor its endorser.
        UsageError: the identity cannot be read.
    """
    try:
        trusted = x509.load_pem_x509_certificates(read_pem(identity / AUTHORITY))
    except (OSError, ValueError) as error:
        raise UsageError(f"{identity} holds no identity: {error}") from error
    # Whole texts are compared, since OpenSSL may find a certificate where this parser finds none.
    known = {one.public_bytes(Encoding.PEM).decode() for one in trusted}
    for id_, pem in security.authorities.items():
        if pem not in known and not any(_endorses(one, pem, security) for one in trusted):
            raise TerminalError(
                f"etcd lists the authority {id_!r}, which no trusted authority has endorsed. If"
                " release 0.4 or earlier began this rotation, run `sheepctl host upkeep` on an"
                " upgraded storage host first. If not, somebody has tampered with etcd"
            )
    return "".join(security.authorities.values())


def _endorses(authority: x509.Certificate, successor: str, security: SecurityRecord) -> bool:
    key = authority.public_key()
    if isinstance(key, PublicKey):
        with suppress(InvalidSignature, ValueError):
            signature = bytes.fromhex(security.endorsement)
            key.verify(signature, _PURPOSE + successor.encode(), ECDSA(SHA256()))
            return True
    return False

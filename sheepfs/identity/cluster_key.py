"""The cluster key, which encrypts and authenticates the cluster's secrets with AES-256-GCM.

Always holds:
- Sealed data opens only under its label, so that one secret cannot pass for another.
- Sealed data is a JSON record of a format that older releases refuse.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

import hmac
import re
import secrets
import unicodedata
from base64 import b64decode, b64encode
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sheepfs.core.errors import UsageError

KEY_BYTES = 32
SEALED = re.compile(rb'\{"format": 3, "sealed_by": "([0-9a-f]{16})", "data": "([A-Za-z0-9+/=]+)"\}')
_TEXT = re.compile(r"SHEEPFS-KEY-([0-9]{1,9})-([0-9A-F]{16})-([0-9A-F]{64})")
_BREAK = re.compile(r"(SHEEPFS-KEY-[0-9][0-9A-F-]*)([^0-9A-F-])", re.ASCII | re.IGNORECASE)
_NONCE_BYTES = 12


class SealError(UsageError):
    """Data was not sealed with this key and label, or was changed since."""


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """A symmetric key.

    Attributes:
        generation: grows with each replacement, so that a host can refuse to go back.
    """

    secret: bytes = field(repr=False)
    generation: int = 1

    @classmethod
    def generate(cls, generation: int = 1) -> ClusterKey:
        """Return a new, random key."""
        return cls(secrets.token_bytes(KEY_BYTES), generation)

    @classmethod
    def parse(cls, text: str) -> ClusterKey:
        """Find the one key in a text. Raises UsageError.

        The text may have comments, and what mail programs and word processors do to a key.
        """
        plain = "".join(map(_plain, text))
        found = set(_TEXT.findall(plain.upper()))
        if len(found) != 1:
            raise UsageError(
                "expected one whole cluster key: the line that starts with SHEEPFS-KEY-, as"
                f" `sheepctl cluster key` prints it{'' if found else _where_it_breaks(plain)}"
            )
        generation, id_, secret = found.pop()
        key = cls(bytes.fromhex(secret), int(generation))
        if key.id != id_.lower():
            raise UsageError("the cluster key is mistyped: its checksum is wrong")
        return key

    @property
    def id(self) -> str:
        """Names the key without revealing it. It is also the checksum in `text`."""
        return hmac.digest(self.secret, b"id %d" % self.generation, "sha256")[:8].hex()

    @property
    def text(self) -> str:
        """The key as one word, for `parse`."""
        return f"SHEEPFS-KEY-{self.generation}-{self.id}-{self.secret.hex()}".upper()

    def seal(self, label: str, data: bytes) -> bytes:
        """Encrypt data. The result is ASCII."""
        nonce = secrets.token_bytes(_NONCE_BYTES)
        encrypted = self._cipher().encrypt(nonce, data, label.encode(errors="surrogateescape"))
        content = b64encode(nonce + encrypted)
        return b'{"format": 3, "sealed_by": "%s", "data": "%s"}' % (self.id.encode(), content)

    def open(self, label: str, sealed: bytes) -> bytes:
        """Return what was sealed under this label. Raises SealError."""
        found = SEALED.fullmatch(sealed)
        if found is None:
            raise SealError(f"{label!r} is not sealed with the cluster key")
        if (other := found[1].decode()) != self.id:
            raise SealError(f"{label!r} is sealed with the key {other}, not with {self.id}")
        try:
            content = b64decode(found[2])
            nonce, encrypted = content[:_NONCE_BYTES], content[_NONCE_BYTES:]
            return self._cipher().decrypt(nonce, encrypted, label.encode(errors="surrogateescape"))
        except (InvalidTag, ValueError):
            raise SealError(f"{label!r} is damaged or forged") from None

    def _cipher(self) -> AESGCM:
        return AESGCM(hmac.digest(self.secret, b"seal", "sha256"))


def _plain(char: str) -> str:
    """Undo wrapping, quoting with `>`, and typography. The checksum catches a wrong guess."""
    category = unicodedata.category(char)
    if char.isspace() or char in "\0>" or category == "Cf":
        return ""
    return "-" if category == "Pd" or char == "\N{MINUS SIGN}" else char


def _where_it_breaks(text: str) -> str:
    """Name the character that ends a key too early. It is no part of the secret."""
    if not (found := _BREAK.search(text)):
        return ""
    return f". This one breaks off after {len(found[1])} characters, at {found[2]!a}"


def sealed_by(data: bytes) -> str:
    """Return the id of the key that data claims to be sealed with; empty if it is not sealed."""
    found = SEALED.fullmatch(data)
    return found[1].decode() if found else ""

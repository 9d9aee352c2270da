"""A target's key, which compresses, encrypts and authenticates everything that is stored.

A sealed object is an age file (https://age-encryption.org/v1) that holds a label, a line feed and
a zstd frame. The label says what it is, so that one object cannot pass for another.

age does not authenticate senders: whoever knows the recipient can make a valid file. So the
recipient is as secret as the key, and is never stored or shown.
"""

from __future__ import annotations

import hmac
import re

import pyrage
from pyrage.x25519 import Identity

from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.core.errors import UsageError
from sheepfs.core.zstd import zstd_module

_LEVEL = 1
"""Of zstd. Higher levels save a few percent, at half the speed."""


class Key:
    """An age identity.

    Args:
        text: `AGE-SECRET-KEY-1…`, alone or as `age-keygen` writes it.

    Raises:
        UsageError: the text does not hold exactly one key.
    """

    def __init__(self, text: str) -> None:
        found = set(re.findall(r"AGE-SECRET-KEY-1\w*", text.upper()))
        if len(found) != 1:
            raise UsageError("a key file has one line that starts with AGE-SECRET-KEY-1")
        self.text: str = found.pop()
        try:
            self._identity = Identity.from_str(self.text)
        except pyrage.IdentityError:
            raise UsageError("the key is mistyped or cut off: its checksum is wrong") from None
        self._recipient = self._identity.to_public()

    @classmethod
    def generate(cls) -> Key:
        """Return a new, random key."""
        return cls(str(Identity.generate()))

    def fingerprint(self, text: str) -> str:
        """Return 16 hex digits that stand for a text, and reveal nothing without the key."""
        return hmac.digest(self.text.encode(), text.encode(), "sha256")[:8].hex()

    def seal(self, label: str, data: bytes) -> bytes:
        """Compress and encrypt. Slow: callers run it in threads."""
        plain = label.encode() + b"\n" + zstd_module().compress(data, _LEVEL)
        return bytes(pyrage.encrypt(plain, [self._recipient]))

    def unseal(self, label: str, sealed: bytes, where: str) -> bytes:
        """Return what was sealed under this label.

        Raises:
            DamagedError: it is something else; the text names `where`.
        """
        try:
            plain = pyrage.decrypt(sealed, [self._identity])
        except (pyrage.DecryptError, OSError) as error:
            raise DamagedError(f"{where} is damaged: it cannot be decrypted") from error
        start = label.encode() + b"\n"
        if not plain.startswith(start):
            raise DamagedError(f"{where} is damaged: it holds another object's contents")
        try:
            return bytes(zstd_module().decompress(memoryview(plain)[len(start) :]))
        except zstd_module().ZstdError as error:
            raise DamagedError(f"{where} is damaged: it cannot be decompressed") from error

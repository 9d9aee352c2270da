"""The join token: where the cluster is, and a certificate that is valid for a day."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import MALFORMED, UsageError
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY

_START = "sheepfs-"
_MOST = 64 << 10
"""Maximum size of a decompressed token, in bytes."""


class Token(NamedTuple):
    """What a host needs to join.

    Attributes:
        cluster: its name in etcd.
        etcd: as SHEEPFS_ETCD.
        files: name -> content, for a short-lived identity.
    """

    cluster: str
    etcd: str
    files: Mapping[str, str]

    @classmethod
    def pack(cls, cluster: str, etcd: str, directory: Path) -> Token:
        """Return a token with the identity in a directory."""
        files = {file.name: file.read_text() for file in directory.iterdir()}
        return cls(cluster, etcd, files)

    def encode(self) -> str:
        """Return it as one word."""
        packed = zlib.compress(json.dumps(self._asdict()).encode(), 9)
        return _START + base64.urlsafe_b64encode(packed).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Token:
        """Parse a token. Raises UsageError: it is invalid or truncated."""
        word = text.strip().removeprefix(_START)
        try:
            packed = base64.urlsafe_b64decode(word + "=" * (-len(word) % 4))
            content = json.loads(zlib.decompressobj().decompress(packed, _MOST))
            token = cls(str(content["cluster"]), str(content["etcd"]), dict(content["files"]))
        except (*MALFORMED, zlib.error) as error:
            raise UsageError(
                "this is not a token, or a part is missing: copy all of what"
                " `sheepctl cluster token` printed"
            ) from error
        if not token.files.keys() <= {AUTHORITY, CERTIFICATE, KEY}:
            raise UsageError("this token names files that are not of an identity")
        if not all(isinstance(text, str) and text.isascii() for text in token.files.values()):
            raise UsageError("this token has files that are not certificates")
        return token

    def unpack(self, directory: Path) -> None:
        """Write the identity into a directory."""
        for name, content in self.files.items():
            (directory / name).write_text(content)
            (directory / name).chmod(0o600)

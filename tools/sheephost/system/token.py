"""The join token: where the cluster is, and a certificate that is valid for a day."""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TextIO

from sheepfs.core.errors import MALFORMED, UsageError
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.runtime.storage_network import check_network

_START = "sheepfs-"
_ZLIB_START = "e[NJ]"
"""A zlib header in base64: it tells the token from `sheepfs-mount` in the text before it."""
_MOST = 64 << 10
"""Maximum size of a decompressed token, in bytes."""


class Token(NamedTuple):
    """What a host needs to join.

    Attributes:
        cluster: its name in etcd.
        etcd: as SHEEPFS_ETCD.
        files: name -> content, for a short-lived identity.
        network: the storage network of the host that made the token, if it has one.
    """

    cluster: str
    etcd: str
    files: Mapping[str, str]
    network: str = ""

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
        """Parse a token, also one that mail has wrapped, quoted, indented or put amid text.

        Raises:
            UsageError: it is invalid or truncated.
        """
        letters = re.sub(r"[^A-Za-z0-9_-]", "", text)
        word = re.sub(rf"^.*?{_START}(?={_ZLIB_START})", "", letters, count=1)
        try:
            # The compressed stream knows its end, so what follows it does not matter.
            packed = base64.urlsafe_b64decode(word + "A" * (-len(word) % 4))
            stream = zlib.decompressobj()
            content = json.loads(stream.decompress(packed, _MOST))
            if not stream.eof:
                raise ValueError("the checksum is missing")
            token = cls(str(content["cluster"]), str(content["etcd"]), dict(content["files"]))
            if network := content.get("network"):
                token = token._replace(network=check_network(str(network)))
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

    @classmethod
    def read(cls, stream: TextIO) -> Token:
        """Read lines until they hold a token; on a terminal an empty line gives up (UsageError)."""
        text = ""
        with suppress(UnicodeDecodeError):
            while len(text) < _MOST and (line := stream.readline(_MOST)):
                if text and not line.strip() and stream.isatty():
                    break
                text += line
                if _START in text:
                    with suppress(UsageError):
                        return cls.decode(text)
        return cls.decode(text)

    def unpack(self, directory: Path) -> None:
        """Write the identity into a directory."""
        for name, content in self.files.items():
            (directory / name).write_text(content)
            (directory / name).chmod(0o600)

"""Printing in a locale whose encoding lacks some characters, such as Latin-1."""

from __future__ import annotations

import codecs
import io
import sys

_HANDLER = "sheepfs-approximate"
_IN_ASCII = {"…": "...", "─": "-"}
_RAW_BYTES = range(0xDC80, 0xDD00)
"""The code points by which Python stands in for the undecodable bytes of a file's name."""


def tolerate_missing_characters() -> None:
    """Have standard output approximate or escape what it cannot encode, instead of raising."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
        codecs.register_error(_HANDLER, _approximate)
        stream.reconfigure(errors=_HANDLER)


def _approximate(error: UnicodeError) -> tuple[bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    errors = "surrogateescape" if ord(character) in _RAW_BYTES else "backslashreplace"
    return _IN_ASCII.get(character, character).encode("ascii", errors), error.start + 1

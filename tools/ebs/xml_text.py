"""Escapes text for well-formed XML."""

from __future__ import annotations

import re
from xml.sax.saxutils import escape

_NOT_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")

_PLAIN = re.compile("[ -%'-;=?-~]*")
"""Text that needs no escaping: the fast path for nearly all of a long response."""


def is_xml(text: str) -> bool:
    """Return whether XML can represent every character of a text."""
    return _NOT_XML.search(text) is None


def xml_text(text: str) -> str:
    """Escape text as element content; characters that XML forbids become U+FFFD."""
    if _PLAIN.fullmatch(text):
        return text
    return escape(_NOT_XML.sub("\ufffd", text), {"\r": "&#13;"})

"""Wrapping of prose that has commands in it. Pure.

Always holds: a line ends only at a space, and never inside a command that the reader may paste.
So a word or a command that is wider than a line stands alone on a longer one.
"""

from __future__ import annotations

import re

_KEPT_TOGETHER = re.compile(
    r"""
    (?: `[^`]*`
      | \[ [^]]* \]  # A finding's code and subject, which `alert mute` takes.
      # Nothing marks the end of a command without backticks, so keep the rest of its clause.
      # A shell reads on after `&&`, so a line may end there.
      | (?: \b(?:sheepctl|sheepfs-storaged|systemctl|journalctl|umount) | (?<=;\ )mount )
        (?: (?<![.,;:&]) \ (?: \$?(?:'[^']*'|"'")+ \S* | [^\s(]\S* ) )+
      | \b node\ \d+
      | \d\ (?: [KMGTP]?i?B | ms | s | min | h | d | % ) (?!\w)
      | \S
    )+
    """,
    re.VERBOSE,
)


def wrap(text: str, width: int) -> list[str]:
    """Split one line of printable text into lines of at most `width` columns."""
    from rich.cells import cell_len  # Imported late: most commands start faster without rich.

    lines = []
    start = end = 0
    for piece in _KEPT_TOGETHER.finditer(text):
        if end > start and cell_len(text[start : piece.end()]) > width:
            lines.append(text[start:end])
            start = piece.start()
        end = piece.end()
    return [*lines, text[start:end]]

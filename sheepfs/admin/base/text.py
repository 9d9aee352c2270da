"""Names and times as every front end shows them."""

from __future__ import annotations

import time
import unicodedata
from collections.abc import Collection, Iterable
from datetime import datetime

from sheepfs.core.quoting import command, excerpt, message, printable, quoted
from sheepfs.runtime.feedback import note

__all__ = [
    "command",
    "excerpt",
    "lookalike",
    "message",
    "moment",
    "note_lookalike",
    "printable",
    "quoted",
    "some_of",
    "time_of_day",
]

_SCRIPTS = {
    "CYRILLIC CAPITAL LETTER": "A=A,VE=B,IE=E,KA=K,EM=M,EN=H,O=O,ER=P,ES=C,TE=T,U=Y,HA=X,DZE=S,"
    "JE=J,BYELORUSSIAN-UKRAINIAN I=I",
    "CYRILLIC SMALL LETTER": "A=a,IE=e,KA=k,EM=m,O=o,ER=p,ES=c,U=y,HA=x,DZE=s,JE=j,SHHA=h,QA=q,"
    "WE=w,KOMI DE=d,IZHITSA=v,PALOCHKA=l,BYELORUSSIAN-UKRAINIAN I=i",
    "GREEK CAPITAL LETTER": "ALPHA=A,BETA=B,EPSILON=E,ZETA=Z,ETA=H,IOTA=I,KAPPA=K,MU=M,NU=N,"
    "OMICRON=O,RHO=P,TAU=T,UPSILON=Y,CHI=X",
    "GREEK SMALL LETTER": "ALPHA=a,IOTA=i,KAPPA=k,NU=v,OMICRON=o,RHO=p,UPSILON=u",
    "LATIN SMALL LETTER": "DOTLESS I=i,SCRIPT G=g",
}
_TO_LATIN = {
    ord(unicodedata.lookup(f"{script} {pair[:-2]}")): pair[-1]
    for script, pairs in _SCRIPTS.items()
    for pair in pairs.split(",")
} | str.maketrans("\u2018\u2019\u201c\u201d\u2212\u2044\u2215", "''\"\"-//")
"""Letters and marks that common fonts draw like ASCII."""
_SAME_SHAPE = str.maketrans("I1|0", "lllO")
_BLANK = frozenset("\u034f\u115f\u1160\u2800" + "".join(map(chr, range(0xFE00, 0xFE10))))
"""Invisible, though Unicode files them under letters, marks or symbols."""


def lookalike(name: str, existing: Iterable[str]) -> str | None:
    """Return an existing name that differs from `name` but is easily taken for it.

    Such names differ only in case, Unicode normalisation, letters of the same shape, invisible
    characters or spaces.
    """
    ours = _skeletons(name)
    for other in existing:
        if other != name and any(a == b for a, b in zip(ours, _skeletons(other), strict=True)):
            return other
    return None


def note_lookalike(name: str, existing: Iterable[str]) -> None:
    """Warn if a new name is easily taken for an existing one."""
    if (other := lookalike(name, existing)) is not None:
        # Escaped, or the two would look the same here, too.
        note(f"{name!a} looks just like {other!a}, which exists; they are different names")


def _skeletons(name: str) -> tuple[str, str, str]:
    """Return the forms in which look-alikes are equal.

    There are several because the likenesses do not chain: `I` is like `i` and `l`, but `fail` is
    not like `fall`.
    """
    if not name.isascii():
        name = "".join(map(_plain, unicodedata.normalize("NFKD", name)))
    name = "".join(name.split())
    latin = name.translate(_TO_LATIN)
    return name.casefold(), latin.casefold(), latin.translate(_SAME_SHAPE).casefold()


def _plain(char: str) -> str:
    category = unicodedata.category(char)
    if category == "Cf" or char in _BLANK:
        return ""
    return "-" if category == "Pd" else char


def some_of(names: Collection[str], most: int = 5) -> str:
    """List the first few names, and count the rest."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(sorted(names)[:most]) + more


def moment(seconds: float, pattern: str = "%Y-%m-%d %H:%M") -> str:
    """Format a timestamp as local date and time; empty for 0 (unknown).

    In the hour that repeats when the clocks go back, a full date gets its zone.
    """
    if "%d %H:%M" in pattern and "%z" not in pattern.lower() and seconds and _is_repeated(seconds):
        pattern += "%z"
    return _local(seconds, pattern) if seconds else ""


def _is_repeated(seconds: float) -> bool:
    try:
        wall = datetime.fromtimestamp(seconds)
        return wall.replace(fold=0).timestamp() != wall.replace(fold=1).timestamp()
    except (OverflowError, OSError, ValueError):
        return False


def time_of_day(seconds: float) -> str:
    """Format a timestamp as local time, without the date."""
    return _local(seconds, "%H:%M:%S")


def _local(seconds: float, pattern: str) -> str:
    try:
        return time.strftime(pattern, time.localtime(seconds))
    except (OverflowError, OSError, ValueError):
        return "out of range"

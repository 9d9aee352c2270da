"""Removes secrets from text. Pure.

A report reads no key file, and sheepfs logs no secret. This is the defence against slips, such as
a key that was pasted in the wrong place and is quoted by an error. The patterns need no cluster;
values that are known to be secret go too.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from urllib.parse import quote, unquote

REMOVED = "[removed]"
SECRET_NAME = re.compile(
    r"pass(?:word|wd|phrase)|secret|token|credential|signature|(?:api|access)[_-]?key", re.I
)
"""Is found in the name of a variable or a field whose value is secret."""
SHORTEST = 8
"""A shorter secret goes only where a pattern finds it: it would match ordinary words."""

_SHAPES = (
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.{0,16000}?-----END [A-Z ]*PRIVATE KEY-----",
    r"(?i)SHEEPFS-KEY-\d[\w-]+",  # The cluster key.
    r"(?i)AGE-SECRET-KEY-1\w+",  # A backup target's key.
    r"sheepfs-e[NJ][\w-]+",  # A join token.
    r"sheepfs-console=[\w-]+",  # The cookie of a login.
    r"(?i)(?:authorization|cookie)[\"']? ?[:=].*",
    r"Bearer \S+",
)
_BAD_SETTING = re.compile(r"""(?m)^([^'"\n]*)['"].*(?= is not of the form NAME=VALUE)""")
"""Each service quotes such a line of its settings, which may be `export PASSWORD=…`."""
_NAMED = re.compile(
    rf"""(?P<name> (?:{SECRET_NAME.pattern}) [\w-]{{0,30}} \\?["']? \ ?[=:]\ ?
                 | --(?:{SECRET_NAME.pattern}) [\w-]{{0,30}} \ (?!-) )
         (?P<value> "(?:\\.|[^"\\\n])*" | '[^'\n]*' | \S+ )""",
    re.I | re.VERBOSE,
)
_URL = re.compile(r"""\b(\w{2,20})://((?:(?!,(?:[\w.-]+=)?\w+://)[^\s"])+)""")
"""Ends before the next URL of a list, such as that of etcd's members."""
_SCHEMES_WITH_HOST = ("http", "https", "tls", "tcp")
_SCHEMES_WITH_PATH = ("s3", "file", "unix")
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]{40,}")
"""As long as a secret access key. The lines of a private key are longer."""


def redact(text: str, known: Iterable[str] = ()) -> str:
    """Return a text without what looks like a secret, and without the `known` secrets."""
    spellings = {
        spelling
        for secret in known
        if len(secret) >= SHORTEST
        for spelling in (secret, unquote(secret), quote(secret, ""), json.dumps(secret)[1:-1])
    }
    for spelling in sorted(spellings, key=len, reverse=True):
        text = text.replace(spelling, REMOVED)
    for shape in _SHAPES:
        text = re.sub(shape, REMOVED, text)
    text = _BAD_SETTING.sub(rf"\1{REMOVED}", text)
    text = _URL.sub(_public_url, text)
    text = _NAMED.sub(_without_value, text)
    return _BASE64.sub(_unless_random, text)


def secrets_in_url(url: str) -> Iterator[str]:
    """Yield a secret URL, its password, and the words in it that may be tokens."""
    yield url
    yield from re.findall(r"://[^:/]*:([^@]+)@", url)
    for word in re.split(r"[/:@?&=# ]", unquote(url)):
        # Plain words and host names would vanish from the whole report.
        if len(word) >= 2 * SHORTEST and "." not in word:
            yield word


def _public_url(match: re.Match[str]) -> str:
    scheme, rest = match.groups()
    if scheme in _SCHEMES_WITH_PATH and not re.search("[@?]", rest):
        return match[0]
    # A chat service has its token in the place of the host, and a webhook in its path.
    if scheme not in _SCHEMES_WITH_HOST or "@" in rest:
        return f"{scheme}://{REMOVED}"
    return f"{scheme}://" + re.sub(r"[/?#].+", f"/{REMOVED}", rest)


def _without_value(match: re.Match[str]) -> str:
    is_fencing_token = re.fullmatch(r"tokens?\W+(\d+|0x[0-9a-f]+)\W*", match[0])
    return match[0] if is_fencing_token else match["name"] + REMOVED


def _unless_random(match: re.Match[str]) -> str:
    """Keep paths, names and hexadecimal ids, which hardly mix small and capital letters."""
    word = match[0]
    is_mixed = min(sum(map(str.isupper, word)), sum(map(str.islower, word))) >= 5
    return REMOVED if is_mixed and not word.startswith("/dev/") else word

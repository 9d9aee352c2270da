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
    r"pass(?:word|wd|phrase)|secret|token|credential|signature|(?:api|access)[_-]?key"
    r"|(?-i:_PASS|_PW|_KEY|ETCDCTL_USER)\b",
    re.I,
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
    r"\b[0-9a-f]{64,}\b",  # The secret key of some S3 servers.
    r"secret\b.{0,300}?\bdata\W{1,6}(.*)",  # A secret object on QEMU's command line.
    # sheepfs and systemd quote a bad line of the settings, which may be `export PW=…`.
    r"""(?m)^[^'"\n]*(['"].*) is not of the form NAME=VALUE""",
    r"invalid environment assignment (.*)",
)
"""The secret is a pattern's group, or all that it matches if it has none."""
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

_Ranges = Iterator[tuple[int, int]]


def redact(text: str, known: Iterable[str] = ()) -> str:
    """Return a text without what looks like a secret, and without the `known` secrets."""
    # All are found before any is cut out, since a cut could hide the name of the next secret.
    ranges = [*_known(text, known), *_shaped(text), *_in_urls(text), *_named(text), *_random(text)]
    kept, position = [], 0
    for start, end in sorted(ranges):
        if start >= position:
            kept += [text[position:start], REMOVED]
        position = max(position, end)
    return "".join(kept) + text[position:]


def secrets_in_url(url: str) -> Iterator[str]:
    """Yield a secret URL, its password, and the words in it that may be tokens."""
    yield url
    yield from re.findall(r"://[^:/]*:([^@]+)@", url)
    for word in re.split(r"[/:@?&=# ]", unquote(url)):
        # Plain words and host names would vanish from the whole report.
        if len(word) >= 2 * SHORTEST and "." not in word:
            yield word


def _known(text: str, secrets: Iterable[str]) -> _Ranges:
    for secret in secrets:
        if len(secret) >= SHORTEST:
            for spelling in (
                secret,
                unquote(secret),
                quote(secret, "", errors="replace"),
                json.dumps(secret)[1:-1],
            ):
                yield from (match.span() for match in re.finditer(re.escape(spelling), text))


def _shaped(text: str) -> _Ranges:
    for shape in _SHAPES:
        yield from (match.span(match.lastindex or 0) for match in re.finditer(shape, text))


def _in_urls(text: str) -> _Ranges:
    for match in _URL.finditer(text):
        scheme, rest = match.groups()
        if scheme in _SCHEMES_WITH_PATH and not re.search("[@?]", rest):
            continue
        # A chat service has its token in the place of the host, and a webhook in its path.
        if scheme not in _SCHEMES_WITH_HOST or "@" in rest:
            yield match.span(2)
        elif path := re.search(r"[/?#](.+)", rest):
            yield match.start(2) + path.start(1), match.end()


def _named(text: str) -> _Ranges:
    for match in _NAMED.finditer(text):
        is_fencing_token = re.fullmatch(r"tokens?\W+(\d+|0x[0-9a-f]+)\W*", match[0])
        if not is_fencing_token:
            yield match.span("value")


def _random(text: str) -> _Ranges:
    """Leave out paths, names and hexadecimal ids, which hardly mix small and capital letters."""
    for match in _BASE64.finditer(text):
        word = match[0]
        is_mixed = min(sum(map(str.isupper, word)), sum(map(str.islower, word))) >= 5
        if is_mixed and not word.startswith("/dev/"):
            yield match.span()

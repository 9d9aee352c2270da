"""Network addresses as people type or paste them, in the one form that the rest understands."""

from __future__ import annotations

import ipaddress
import re

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt

ETCD_PORT = 2379
_FLAGS = re.ASCII | re.IGNORECASE
_ADDRESS = re.compile(
    r"(?:(?P<scheme>https?)://)?"
    r"(?P<host>\[[\w:.%-]{2,80}\]|[\w.-]{0,253}|[\w.%-]*:[\w:.%-]{1,80}?)"
    r"(?::(?P<port>\d{1,5}))?/*",
    _FLAGS,
)


def etcd_addresses(text: str) -> str:
    """Return `HOST:PORT[,https://HOST:PORT]` for a list as etcd's own settings and tools show it.

    Commas or spaces separate the members; `http://` and a final slash are dropped, and the port
    is 2379 unless it is given.

    Raises:
        UsageError: one is not an address.
    """
    members = re.sub(r"\s*:\s+(?=\d+(?:[\s,/]|$))", ":", text).replace(",", " ").split()
    return ",".join(map(_etcd_address, members or [text]))


def _etcd_address(text: str) -> str:
    # gRPC's own prefixes say nothing that the address does not.
    scheme, host, port = _split(re.sub(r"^(?:dns:///|ipv[46]:)(?=.+:\d)", "", text))
    if not host or (port is None and host.isdigit()):
        raise UsageError(f"etcd address {excerpt(text)}: use HOST:PORT[,HOST:PORT]")
    return f"{'https://' if scheme == 'https' else ''}{host}:{ETCD_PORT if port is None else port}"


def socket_address(text: str, what: str) -> str:
    """Return `ADDR:PORT`; the address is empty if only a port is given. Raises UsageError."""
    tidy = text.strip()
    scheme, host, port = _split(f":{tidy}" if tidy.isdigit() else tidy)
    # With https:// dropped, plain HTTP would be served to somebody who asked for TLS.
    if port is None or scheme == "https":
        raise UsageError(f"{what} {excerpt(text)}: use ADDR:PORT")
    return f"{host}:{port}"


def _split(text: str) -> tuple[str, str, int | None]:
    """Return (scheme, host, port); no host and no port if this is not an address."""
    match = _ADDRESS.fullmatch(text) if len(text) < 300 else None
    if match is None or int(match["port"] or 0) > 65535:
        return "", "", None
    host, port = match["host"], match["port"]
    if ":" in host and not _is_ipv6(host.strip("[]")):
        # Without brackets the last group is the port, unless the rest is no address without it.
        host, port = f"[{host}:{port}]", None
        if not _is_ipv6(host[1:-1]):
            return "", "", None
    elif ":" in host and port is None:
        host = f"[{host.strip('[]')}]"
    return (match["scheme"] or "").lower(), host, None if port is None else int(port)


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True

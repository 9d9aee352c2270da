"""The address that a daemon announces when it listens everywhere, and following its changes."""

from __future__ import annotations

import errno
import logging
import socket
from contextlib import suppress

import trio

from sheepfs.core.clustermap import endpoint
from sheepfs.metadata.store import parse_endpoints
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.tasks import sleep_about
from storaged.membership.membership import Announcer

log = logging.getLogger(__name__)

CHECK_EVERY_S = 5.0
_ANY_IPV4, _ANY_IPV6 = "0.0.0.0", "::"


def is_everywhere(listen: str) -> bool:
    """Return whether `ADDR:PORT` stands for all addresses of the host."""
    return _host(listen) in ("", _ANY_IPV4, _ANY_IPV6)


def own_host(listen: str, etcd: str) -> str:
    """Return the address or name at which others reach a daemon. Blocks to resolve names.

    If it listens everywhere, that is the source address of the route to etcd.
    """
    if not is_everywhere(listen):
        return _host(listen)
    preferred = socket.AF_INET6 if _host(listen) == _ANY_IPV6 else socket.AF_INET
    return _towards(etcd, preferred) or socket.gethostname()


def listen_address(listen: str, host: str) -> str:
    """Return where to listen in order to be reached at `host`: "everywhere" is in its family."""
    if _host(listen) not in (_ANY_IPV4, _ANY_IPV6) or (family := _family(host)) is None:
        return listen
    return join(_ANY_IPV6 if family == socket.AF_INET6 else _ANY_IPV4, listen.rpartition(":")[2])


def join(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def host_of(address: str) -> str:
    """Return the host of an announced address."""
    return _host(endpoint(address))


async def follow_address(announcer: Announcer, etcd: str) -> None:
    """Announce another address whenever the host has lost the announced one, until cancelled.

    A mere change of routes changes nothing: others still reach the address that they know. After
    a loss it does: while an address is away, the route may lead over another network.
    """
    first = host_of(announcer.address)
    while True:
        await sleep_about(CHECK_EVERY_S)
        old = host_of(announcer.address)
        family = _family(old)
        if family is None or (old == first and not _is_gone(old, family)):
            continue
        new = await trio.to_thread.run_sync(_towards, etcd, family, abandon_on_cancel=True)
        if _family(new) == family and new != old:  # It listens in this family only.
            log.warning(
                "this host no longer reaches etcd from %s: announcing %s", old, new,
                extra=fields(event="address-changed", address=new),
            )  # fmt: skip
            await announcer.change_address(announcer.address.replace(old, new, 1))


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _family(host: str) -> socket.AddressFamily | None:
    """Return the family of an address; None for a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, host)
            return family
    return None


def _towards(etcd: str, preferred: socket.AddressFamily) -> str:
    """Return the source address of the route to a member of etcd; empty if there is no route."""
    for target in parse_endpoints(etcd):
        with suppress(OSError):
            found = socket.getaddrinfo(target.host.strip("[]"), target.port, type=socket.SOCK_DGRAM)
            for family, *_, address in sorted(found, key=lambda one: one[0] != preferred):
                with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
                    sock.connect(address)  # For a datagram socket this sends nothing.
                    return str(sock.getsockname()[0])
    return ""


def _is_gone(host: str, family: socket.AddressFamily) -> bool:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False

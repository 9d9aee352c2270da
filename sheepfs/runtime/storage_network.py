"""A separate network for the traffic to and between storage daemons."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.quoting import excerpt

_ANY_PORT = 7000


def check_network(text: str) -> str:
    """Validate and normalize a network in CIDR notation. Raises UsageError."""
    with suppress(ValueError):
        network = ipaddress.ip_network(text.strip(), strict=False)
        if 0 < network.prefixlen < network.max_prefixlen:
            return str(network)
    raise UsageError(f"{excerpt(text)} is not a network such as 10.1.0.0/24")


def address_in(network: str) -> str:
    """Return the address from which this host reaches a network.

    Raises TerminalError: the host has no route there, or only one from outside that network.
    """
    wanted = ipaddress.ip_network(network)
    family = socket.AF_INET6 if wanted.version == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((str(wanted[1]), _ANY_PORT))  # For a datagram socket this sends nothing.
        address = str(sock.getsockname()[0])
        if ipaddress.ip_address(address) in wanted:
            return address
    raise TerminalError(f"this host has no address in the storage network {network}")

"""Give a benchmark the default limits of Debian 12, without changing those of the machine.

A machine with higher limits would hide what slows a real host.
`tests/e2e/test_debian_limits.py` compares these values with Debian's kernel.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import resource
import socket
import struct
from pathlib import Path

from benchmarks.own_directory import say

SOCKET_BYTES = 212_992
"""net.core.wmem_max and rmem_max: the largest buffer that a program may ask for."""
LOCKED_BYTES = 8 << 20
NETWORK = {
    "net/ipv4/tcp_rmem": "4096 131072 6291456",
    "net/ipv4/tcp_wmem": "4096 16384 4194304",
    "net/core/somaxconn": "4096",
}
PRELUDE = f"""
import socket
def limited(self, level, name, value, *more, setsockopt=socket.socket.setsockopt):
    if level == socket.SOL_SOCKET and name in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        value = min(value, {SOCKET_BYTES})
    setsockopt(self, level, name, value, *more)
socket.socket.setsockopt = limited
"""
"""Applies `SOCKET_BYTES` inside a program, because Linux has it only for the whole machine."""

_SETTINGS = Path("/proc/sys")
_CLONE_NEWNET = 0x40000000
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
"""Source: netdevice(7)."""


def apply() -> None:
    """Limit this process and its later children. As root, they then reach only each other."""
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if hard == resource.RLIM_INFINITY or hard > LOCKED_BYTES:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (LOCKED_BYTES, LOCKED_BYTES))
    try:
        _enter_own_network()
        for name, value in (NETWORK | _congestion_control()).items():
            (_SETTINGS / name).write_text(value)
    except OSError as error:
        say(f"TCP keeps this machine's settings instead of Debian's: {error}")


def _enter_own_network() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(f"no network namespace: {os.strerror(ctypes.get_errno())}")
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def _congestion_control() -> dict[str, str]:
    """Choose Debian's cubic. Where that is not allowed, reno is closest: it paces nothing."""
    allowed = (_SETTINGS / "net/ipv4/tcp_allowed_congestion_control").read_text().split()
    return {"net/ipv4/tcp_congestion_control": "cubic" if "cubic" in allowed else "reno"}

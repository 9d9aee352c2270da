"""Releases before 0.3 use system calls that a Python built for an old C library lacks."""

import os
import re

_LACKED = re.compile(r"\bos\.(?=(memfd_create|copy_file_range|preadv|RWF_NOWAIT)\b)")
_PIDFD_OPEN = "os.pidfd_open(process)"
# The keeper is a script that can import only the standard library.
_RAW_PIDFD_OPEN = "__import__('ctypes').CDLL(None).syscall(434, process, 0)"
IS_NEEDED = not hasattr(os, "memfd_create")


def adapted(source, syscalls):
    """Return a release's source as it runs here. `syscalls` names today's module of that name."""
    if not IS_NEEDED:
        return source
    source = source.replace(_PIDFD_OPEN, _RAW_PIDFD_OPEN)
    return _LACKED.sub(f"__import__('importlib').import_module({syscalls!r}).", source)

"""Zstandard: part of Python since 3.14, a backport before."""

from __future__ import annotations

import sys
from functools import cache
from typing import Any


@cache
def zstd_module() -> Any:
    """Return the zstd module, which is imported on first use."""
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd

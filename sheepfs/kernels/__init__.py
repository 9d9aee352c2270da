"""Compiled kernels: C modules for the hot paths.

Most only move bytes. The lanes also check tokens, assign versions and complete flushes, for plain
requests and within a lease from Python (docs/internals/tour.md).

`NAME.c` is compiled to the module `_NAME`. Its twin `NAME.py` has the same functions in Python,
and runs where the compiled module is absent, or with SHEEPFS_KERNELS=0.
A module that was compiled from other source than the one beside it is never loaded.
"""

import hashlib
import logging
import os
from functools import cache
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar, cast

log = logging.getLogger(__name__)

FOLDER = Path(__file__).parent
SUFFIX = ".abi3.so"

T = TypeVar("T")


def names() -> list[str]:
    """Return the names of all kernels."""
    return sorted(source.stem for source in FOLDER.glob("*.c"))


def module_path(name: str) -> Path:
    return FOLDER / f"_{name}{SUFFIX}"


def source_stamp(name: str) -> str:
    """Return the text that a module contains if it was compiled from the present source."""
    digest = hashlib.sha256()
    for path in (FOLDER / f"{name}.c", *sorted(FOLDER.glob("*.h")), FOLDER / "build.py"):
        digest.update(path.read_bytes())
    return f"sheepfs kernel source {digest.hexdigest()} for {os.uname().machine}"


def is_current(name: str) -> bool:
    """Tell, without loading it, whether a kernel is compiled from the present source."""
    try:
        return source_stamp(name).encode() in module_path(name).read_bytes()
    except FileNotFoundError:
        return False


def compiled(name: str) -> ModuleType:
    """Return the compiled module of a kernel, whatever SHEEPFS_KERNELS says.

    Raises:
        ImportError: It is absent, is compiled from other source, or does not load.
    """
    if not is_current(name):
        state = "compiled from other source" if module_path(name).exists() else "not compiled"
        raise ImportError(f"{name}.c is {state}: run python -m sheepfs.kernels.build")
    return _load(name)


@cache
def _load(name: str) -> ModuleType:
    """Load the file that was checked. An import would prefer one with a more specific suffix."""
    loader = ExtensionFileLoader(f"{__name__}._{name}", str(module_path(name)))
    module = module_from_spec(ModuleSpec(loader.name, loader, origin=loader.path))
    loader.exec_module(module)
    return module


@cache
def _in_use(name: str) -> ModuleType | None:
    if os.environ.get("SHEEPFS_KERNELS") == "0":
        return None
    try:
        return compiled(name)
    except ImportError as error:
        # An installation without a compiler is valid; a module that cannot be used is a mistake.
        if module_path(name).exists():
            log.warning("using the slower %s.py: %s", name, error)
        return None


def pick(twin: T) -> T:
    """Return the compiled counterpart of a twin's function or class, or else the twin itself."""
    named = cast(Any, twin)
    module = _in_use(named.__module__.rpartition(".")[2])
    return twin if module is None else cast(T, getattr(module, named.__name__))


def describe() -> str:
    """Return a line for the log that says which form of each kernel this process uses."""
    forms = (f"{name} {'compiled' if _in_use(name) else 'in Python'}" for name in names())
    return f"kernels: {', '.join(forms) or 'none'}"

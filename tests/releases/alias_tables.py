"""The rows of all tables of aliases; `sheepfs/aliases.py` explains their form."""

import runpy
from functools import cache
from pkgutil import iter_modules
from unittest import mock

import sheepfs
from harness.paths import REPOSITORY

_PATTERNS = "sheepfs/*/**/__init__.py", "storaged/**/__init__.py", "tools/**/__init__.py"


@cache
def _rows():
    rows = dict(sheepfs._MOVED)
    with mock.patch("sheepfs.aliases.redirect", lambda moved, **_: rows.update(moved)):
        for file in (file for pattern in _PATTERNS for file in REPOSITORY.glob(pattern)):
            if "redirect(" in file.read_text():
                runpy.run_path(str(file))
    return rows


def path_of(module):
    """Return where a module's folder is, or its file without the suffix."""
    is_tool = module.partition(".")[0] not in ("sheepfs", "storaged")
    return REPOSITORY.joinpath("tools" if is_tool else "", *module.split("."))


@cache
def moved_modules():
    """Return {old module: new module}, with each module of a folder's row."""
    modules = {}
    for old, new in _rows().items():
        if old.endswith(".*"):
            names = {each.name for each in iter_modules([path_of(new)])} - {"__main__"}
            modules |= {old.replace("*", name): f"{new}.{name}" for name in names}
    return modules | {old: new for old, new in _rows().items() if not {":", "*"} & set(old)}


@cache
def moved_names():
    """Return {(old module, old name): (new module, new name)}."""
    moved = {}
    for old, new in _rows().items():
        module, _, names = old.partition(":")
        home, _, new_name = new.partition(":")
        moved |= {(module, name): (home, new_name or name) for name in names.split(",") if name}
    return moved

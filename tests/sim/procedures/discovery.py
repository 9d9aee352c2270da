"""Finds the procedures of sheephost by their signature."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from functools import cache
from types import ModuleType

from sheephost import procedures


@cache
def all_procedures() -> dict[str, ModuleType]:
    """Return the module of each, by `module.function`."""
    found = {}
    for info in pkgutil.walk_packages(procedures.__path__, f"{procedures.__name__}."):
        module = importlib.import_module(info.name)
        for name, function in inspect.getmembers(module, inspect.isfunction):
            is_own = function.__module__ == info.name and not name.startswith("_")
            if is_own and [*inspect.signature(function).parameters][:2] == ["machine", "operator"]:
                found[f"{info.name.removeprefix(f'{procedures.__name__}.')}.{name}"] = module
    return found

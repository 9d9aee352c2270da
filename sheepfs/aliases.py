"""Keeps released import paths working after code has moved.

Each package passes one table to `redirect`. A row maps an old path to the new one:

    "ebs.ids": "sheepfs.core.ebs_ids"                       a module: both are the same object
    "sheepfs.api.vms.*": "sheepfs.admin.backup.vms"         each module of a folder
    "sheepctl.progress_bar:steps": "sheepfs.runtime.feedback"   some of a module's names
    "console.jobs:Works": "console.jobs:Jobs"               a name that changed

A row for a module overrides the row for its folder. Rows for names add to either.
Nothing is imported until a program asks for an old path.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def redirect(moved: Mapping[str, str]) -> None:
    """Serve the old paths of a package's modules; called by its `__init__`."""
    sys.meta_path.insert(0, Finder(moved))


class Finder:
    """The import system asks it for each module, and it answers for the old paths of its table."""

    def __init__(self, moved: Mapping[str, str]) -> None:
        self._modules: dict[str, str] = {}
        self._names: dict[str, dict[str, str]] = {}
        for old, new in moved.items():
            module, _, names = old.partition(":")
            if names:
                self._names.setdefault(module, {}).update(dict.fromkeys(names.split(","), new))
            else:
                self._modules[module] = new
        self._packages = {old.rpartition(".")[0] for old in (*self._modules, *self._names)}

    def find_spec(
        self, module: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        loader: Any
        names = self._names.get(module, {})
        if new := self._new_path(module):
            loader = _SameModule(new, names)
            return ModuleSpec(module, loader)
        if path is None or not (names or module in self._packages):
            return None
        spec = PathFinder.find_spec(module, path)
        # A folder that is gone may have left its __pycache__, which is found without a loader.
        if spec is None or spec.loader is None:
            spec = ModuleSpec(module, None, is_package=module in self._packages)
        elif not names:
            return spec
        loader = _WithMovedNames(spec.loader, names)
        spec.loader = loader
        return spec

    def _new_path(self, module: str) -> str | None:
        if module in self._modules:
            return self._modules[module]
        folder, _, name = module.rpartition(".")
        new_folder = self._modules.get(f"{folder}.*")
        if new_folder and PathFinder.find_spec(name, import_module(new_folder).__path__):
            return f"{new_folder}.{name}"
        return None


class _SameModule:
    """Loads an old path as the new module itself, so that patches and pickles agree."""

    def __init__(self, new: str, names: Mapping[str, str]) -> None:
        self._new = new
        self._names = names

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        new = sys.modules[module.__name__] = import_module(self._new)
        if self._names:
            vars(new)["__getattr__"] = _look_up(module.__name__, self._names)


class _WithMovedNames:
    """Loads what is left of a module, if anything, and looks up the names that left it."""

    def __init__(self, loader: Any, names: Mapping[str, str]) -> None:
        self._loader = loader
        self._names = names

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)  # Tracebacks and resources ask the loader for more.

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = _look_up(module.__name__, self._names)
        if self._loader is not None:
            self._loader.exec_module(module)


def _look_up(module: str, names: Mapping[str, str]) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module from which these names have moved."""

    def find(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        new, _, attribute = names[name].partition(":")
        return getattr(import_module(new), attribute or name)

    return find

"""Keeps released import paths working after code has moved.

Each package passes one table to `redirect`. A row maps an old path to the new one:

    "ebs.ids": "sheepfs.core.ebs_ids"                       a module: both are the same object
    "sheepfs.api.vms.*": "sheepfs.admin.backup.vms"         each module of a folder
    "sheepctl.progress_bar:steps": "sheepfs.runtime.feedback"   some of a module's names
    "console.jobs:Works": "console.jobs:Jobs"               a name that changed

A row for a module overrides the row for its folder. Rows for names add to either,
and may also be for the names of the package itself.
Nothing is imported until a program asks for an old path.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from types import ModuleType
from typing import Any


def redirect(moved: Mapping[str, str], adapters: Mapping[str, str] = {}) -> None:
    """Serve the old paths of a package's modules; called by its `__init__`.

    Args:
        adapters: for a package whose functions take other arguments than at their old paths:
            package -> the `module:function` that makes the released form of each of its names.
    """
    Finder(moved, adapters).install()


class Finder:
    """The import system asks it for each module, and it answers for the old paths of its table."""

    def __init__(self, moved: Mapping[str, str], adapters: Mapping[str, str] = {}) -> None:
        self._adapters = adapters
        self._modules: dict[str, str] = {}
        self._names: dict[str, dict[str, str]] = {}
        for old, new in moved.items():
            module, _, names = old.partition(":")
            if names:
                self._names.setdefault(module, {}).update(dict.fromkeys(names.split(","), new))
            else:
                self._modules[module] = new
        self._packages = {old.rpartition(".")[0] for old in (*self._modules, *self._names)}

    def install(self) -> None:
        """Serve the table from now on."""
        # The package that calls is loaded already, so the import system will not ask for it.
        loaded = {module for module in self._names if module in sys.modules}
        for module in loaded:
            _add_names(sys.modules[module], partial(self._look_up, module, None))
        if self._modules or self._names.keys() - loaded:
            sys.meta_path.insert(0, self)

    def find_spec(
        self, module: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        loader: Any
        names = self._names.get(module, {})
        new = self._new_path(module)
        if new and new.partition(".")[0] in self._adapters:
            loader = _WithMovedNames(None, partial(self._look_up, module, new))
            return ModuleSpec(module, loader)
        look_up = partial(self._look_up, module, None)
        if new:
            loader = _SameModule(new, look_up if names else None)
            return ModuleSpec(module, loader)
        if path is None or not (names or module in self._packages):
            return None
        spec = PathFinder.find_spec(module, path)
        # A folder that is gone may have left its __pycache__, which is found without a loader.
        if spec is None or spec.loader is None:
            spec = ModuleSpec(module, None, is_package=module in self._packages)
        elif not names:
            return spec
        loader = _WithMovedNames(spec.loader, look_up)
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

    def _look_up(self, module: str, new_module: str | None, name: str) -> Any:
        """The `__getattr__` of an old module. A name without a row is sought in `new_module`."""
        rows = self._names.get(module, {})
        if name == "__all__":  # A star in an import asks for this.
            names = [*vars(import_module(new_module or module)), *rows]
            return [each for each in names if not each.startswith("_")]
        place = rows.get(name, new_module)
        if place is None or name == "__path__":
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        found = _find(place, name)
        adapter = self._adapters.get(place.partition(".")[0])
        return _find(adapter)(found) if adapter else found


def _find(place: str, name: str = "") -> Any:
    module, _, attribute = place.partition(":")
    return attrgetter(attribute or name)(import_module(module))


def _add_names(module: ModuleType, look_up: Callable[[str], Any]) -> None:
    """Give a module a `__getattr__`, and keep the one that it may have from another old path."""
    earlier = vars(module).get("__getattr__")

    def either(name: str) -> Any:
        if earlier:
            with suppress(AttributeError):
                return earlier(name)
        return look_up(name)

    vars(module)["__getattr__"] = either


class _SameModule:
    """Loads an old path as the new module itself, so that patches and pickles agree."""

    def __init__(self, new: str, look_up: Callable[[str], Any] | None) -> None:
        self._new = new
        self._look_up = look_up

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        new = sys.modules[module.__name__] = import_module(self._new)
        if self._look_up:
            _add_names(new, self._look_up)


class _WithMovedNames:
    """Loads what is left of a module, if anything, and looks up the names that left it."""

    def __init__(self, loader: Any, look_up: Callable[[str], Any]) -> None:
        self._loader = loader
        self._look_up = look_up

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)  # Tracebacks and resources ask the loader for more.

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = self._look_up
        if self._loader is not None:
            self._loader.exec_module(module)

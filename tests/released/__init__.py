"""The last release that wrote object files, as `released.storaged` and `released.sheepfs`.

It runs in this process, so it can use a disk in memory and the simulation's network.
"""

import re
import sys
import tarfile
from importlib.machinery import ModuleSpec
from pathlib import Path

from releases import old_calls

_ARCHIVE = Path(__file__).parents[1] / "releases/31ff734b.tar.xz"
_SHARED = r"sheepfs\.core\.(errors|kv)\b"
"""It takes these from this version, since their classes pass between it and the fakes."""
_IMPORT = re.compile(rf"^( *from )(?!{_SHARED})(?=(sheepfs|storaged)\b)", re.MULTILINE)


class _Importer:
    def __init__(self):
        with tarfile.open(_ARCHIVE, "r|xz") as archive:
            self._sources = {
                f"{__name__}/{each.name}": archive.extractfile(each).read().decode()
                for each in archive
                if each.name.endswith(".py")
            }
        self._sources[f"{__name__}/storaged/__init__.py"] = ""  # It would redirect our modules.

    def find_spec(self, name, *_):
        for ending in ".py", "/__init__.py":
            if (path := name.replace(".", "/") + ending) in self._sources:
                return ModuleSpec(name, self, origin=path, is_package=ending != ".py")
        return None

    def create_module(self, spec):
        return None

    def get_source(self, name):
        source = _IMPORT.sub(rf"\1{__name__}.", self._sources[self.find_spec(name).origin])
        return old_calls.adapted(source, "sheepfs.runtime.syscalls")

    def exec_module(self, module):
        module.__file__ = str(_ARCHIVE.parents[1] / module.__spec__.origin)
        exec(compile(self.get_source(module.__name__), module.__file__, "exec"), vars(module))


sys.meta_path.append(_Importer())

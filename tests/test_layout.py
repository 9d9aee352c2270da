"""The layout rules of docs/internals/contributing.md that `lint-imports` does not check."""

from functools import cache
from graphlib import TopologicalSorter

import grimp

from harness.paths import REPOSITORY

TOOLS = [path.parent.name for path in REPOSITORY.glob("tools/*/__init__.py")]
PACKAGES = ("sheepfs", "storaged", *TOOLS)


@cache
def imports():
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    return {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}


def test_no_import_cycle():
    TopologicalSorter(imports()).prepare()  # Raises CycleError, which lists the cycle.

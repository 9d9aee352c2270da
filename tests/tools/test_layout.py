"""The layout rules of docs/internals/contributing.md that `lint-imports` does not check."""

from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
PACKAGES = ("sheepfs", "storaged", *(path.parent.name for path in ROOT.glob("tools/*/__init__.py")))


def test_no_import_cycle() -> None:
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # Raises CycleError, which lists the cycle.

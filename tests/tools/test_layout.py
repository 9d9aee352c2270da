"""The layout rules of docs/internals/contributing.md that `lint-imports` does not check."""

from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
PRODUCT = ("sheepfs", "storaged", "tools")
PACKAGES = ("sheepfs", "storaged", *(path.parent.name for path in ROOT.glob("tools/*/__init__.py")))
MAX_LINES = 600


def python_files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in (ROOT / folder).rglob("*.py")]


def test_no_import_cycle() -> None:
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # Raises CycleError, which lists the cycle.


def test_no_product_file_is_too_long() -> None:
    lines = {path: path.read_bytes().count(b"\n") for path in python_files(*PRODUCT)}
    assert not {path: count for path, count in lines.items() if count > MAX_LINES}

"""The layout rules of docs/contributing.md that `lint-imports` does not check."""

from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
PRODUCT = ("sheepfs", "storaged", "tools")
PACKAGES = ("sheepfs", "storaged", *(path.parent.name for path in ROOT.glob("tools/*/__init__.py")))
MAX_LINES = 600


def python_files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in (ROOT / folder).rglob("*.py")]


def import_graph(*, with_types: bool) -> grimp.ImportGraph:
    """Return the product's imports, including those inside functions."""
    return grimp.build_graph(
        *PACKAGES, exclude_type_checking_imports=not with_types, cache_dir=None
    )


def test_no_import_cycle_at_run_time() -> None:
    graph = import_graph(with_types=False)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # Raises CycleError, which lists the cycle.


def test_cycles_of_type_imports_stay_within_one_folder() -> None:
    graph = import_graph(with_types=True)
    folder = {
        module: module if graph.find_children(module) else module.rpartition(".")[0]
        for module in graph.modules
    }
    cycles = [
        graph.find_shortest_chain(imported, module)
        for module in graph.modules
        for imported in graph.find_modules_directly_imported_by(module)
        & graph.find_downstream_modules(module)
        if folder[imported] != folder[module]
    ]
    assert not cycles


def test_no_product_file_is_too_long() -> None:
    lines = {path: path.read_bytes().count(b"\n") for path in python_files(*PRODUCT)}
    assert not {path: count for path, count in lines.items() if count > MAX_LINES}

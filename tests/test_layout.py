"""The layout rules of docs/internals/contributing.md that `lint-imports` does not check."""

import ast
import re
from collections import defaultdict
from functools import cache
from graphlib import TopologicalSorter

import grimp

from harness.paths import REPOSITORY
from releases.alias_tables import moved_modules, moved_names, path_of

TOOLS = [path.parent.name for path in REPOSITORY.glob("tools/*/__init__.py")]
PACKAGES = ("sheepfs", "storaged", *TOOLS)
API = REPOSITORY / "sheepfs/api"
# Parsing all source would take seconds, and grimp does not tell the imported names.
IMPORT = re.compile(r"^ *(?:import ([\w.]+)|from ([\w.]+) import (\([^)]*|.*))", re.MULTILINE)


@cache
def imports():
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    return {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}


def python_files(*folders):
    return [file for folder in folders for file in (REPOSITORY / folder).rglob("*.py")]


def neighbours(importer, imported):
    """Return the two entries of one folder that these modules are, or lie in."""
    ours, theirs = importer.split("."), imported.split(".")
    depth = 1
    while ours[:depth] == theirs[:depth]:
        depth += 1
    return ".".join(ours[:depth]), ".".join(theirs[:depth])


def test_no_modules_or_folders_import_each_other():
    """Among the entries of a folder, each subfolder counts as one module."""
    needs = defaultdict(set)
    for importer, all_imported in imports().items():
        for imported in all_imported:
            ours, theirs = neighbours(importer, imported)
            needs[ours].add(theirs)
    for graph in (imports(), needs):
        TopologicalSorter(graph).prepare()  # Raises CycleError, which lists the cycle.


def imported_paths(source):
    """Yield `a.b` and `a.b.c` for `from a.b import c`."""
    for plain, module, names in IMPORT.findall(source):
        yield plain or module
        yield from (f"{module}.{name}" for name in re.findall(r"(?<!as )\b\w+", names))


def test_no_source_imports_through_an_alias():
    modules = {*moved_modules(), *(module for module, _ in moved_names())}
    modules |= {module.rpartition(".")[0] for module in modules}
    old = {module for module in modules if module not in imports()}
    old |= {f"{module}.{name}" for module, name in moved_names()}
    found = [
        f"{file.relative_to(REPOSITORY)}: {path}"
        for file in python_files("sheepfs", "storaged", "tools")
        for path in imported_paths(file.read_text())
        if path in old
    ]
    assert not found


def test_each_package_says_what_belongs_there_and_the_unit_tests_mirror_the_folders():
    for folder in {file.parent for file in python_files(*map(path_of, PACKAGES))}:
        assert ast.get_docstring(ast.parse((folder / "__init__.py").read_text())), folder
    for folder in {file.parent for file in python_files("tests/unit")}:
        mirrored = REPOSITORY / folder.relative_to(REPOSITORY / "tests/unit")
        # A folder that is gone may have left its __pycache__ or its stubs.
        assert any(file.is_file() and file.suffix != ".pyi" for file in mirrored.glob("*")), folder


def test_sheephost_reaches_the_host_only_through_a_machine_and_never_prints():
    direct = re.compile(
        r"\b(subprocess\.[a-z]|socket\.|TCP\.|os\.geteuid|mountinfo\.|(?<!\.)open_(session|client)\()"
        r"""|Path\(f?"/(?!proc/self/)|\bMachine\(|\b(print|input)\(|sys\.std"""
    )
    found = [
        f"{file.name}: {use[0]}"
        for file in python_files("tools/sheephost")
        # A report only reads, and shows the real host whatever the machine.
        if file.parent.name != "machine" and file.name != "host_report.py"
        for use in direct.finditer(file.read_text())
    ]
    assert not found


def documented_modules():
    """Yield the modules in the table of python.md, where `.b` after `x.a` means `x.b`."""
    table = (REPOSITORY / "docs/reference/python.md").read_text().split("| module in ")[1]
    for cell in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE):
        names = re.findall(r"`(.*?)`", cell)
        folder = names[0].rpartition(".")[0]
        yield from (folder + name if name.startswith(".") else name for name in names)


def test_each_documented_module_has_a_stub_that_leads_where_its_alias_leads():
    stubs = {
        ".".join(file.relative_to(API).with_suffix("").parts): file
        for file in API.rglob("*.pyi")
        if file.stem != "__init__"
    }
    assert set(documented_modules()) - set(stubs) == set()
    for name, file in stubs.items():
        assert file.read_text() == f"from {moved_modules()[f'sheepfs.api.{name}']} import *\n"

"""What a release let programs import and call, read from its source in git's history."""

import ast
import importlib
import inspect
import re
import subprocess
import tarfile
from functools import cache
from io import BytesIO
from pathlib import Path

import pytest

from releases import FIRST, LATEST

REPOSITORY = Path(__file__).parents[2]
SOURCE = ("sheepfs", "storaged", "tools")
FRONT_ENDS = ("sheepctl", "ebs", "console", "sheepfs_csi", "local")
PACKAGES = ("sheepfs", "storaged", "sheephost", "sheepfs_tools", *FRONT_ENDS)
DATA_PATH = tuple(
    f"sheepfs.{folder}."
    for folder in ("mount", "cluster", "volume", "replication", "net", "kernels")
)
WHOLE_MODULE = "*"


def released_modules(release):
    """Yield the name and the source of each module."""
    done = subprocess.run(["git", "archive", release, *SOURCE], cwd=REPOSITORY, capture_output=True)
    if done.returncode:
        pytest.skip(f"not applicable: this checkout does not have {release}")
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        for file in archive:
            path = re.sub("^tools/", "sheepfs_tools/" if release == FIRST else "", file.name)
            if path.endswith(".py") and path.partition("/")[0] in PACKAGES:
                name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                yield name, archive.extractfile(file).read()


def missing_from(release):
    """Return the (module, name) of all that a release had, and that no longer works.

    A name with `()` exists, but its released arguments no longer fit.
    """
    modules = dict(released_modules(release))
    missing = {
        (module, name)
        for module, source in modules.items()
        for name in _broken_in(module, source, is_latest=release == LATEST)
    }
    # A missing package stands for its modules.
    return {each for each in missing if (each[0].rpartition(".")[0], WHOLE_MODULE) not in missing}


def _broken_in(module, source, *, is_latest):
    try:
        current = importlib.import_module(module)
    except ModuleNotFoundError:
        return {WHOLE_MODULE}
    # The daemon's classes may change their methods and arguments at any time, and those of the
    # data path keep only the latest release's.
    inner = ("storaged.",) if is_latest else ("storaged.", *DATA_PATH)
    is_inner = any(f"{name}.".startswith(inner) for name in (module, current.__name__))
    return _broken_source(source, current, with_calls=not is_inner)


@cache
def _broken_source(source, current, *, with_calls):
    return set(_broken(ast.parse(source).body, current, with_calls))


def _broken(body, owner, with_calls):
    for node in body:
        for name in _public_names(node):
            if not (hasattr(owner, name) or name in _fields(owner)):
                yield name
            elif with_calls and isinstance(node, ast.ClassDef):
                inner = _broken(node.body, getattr(owner, name), with_calls)
                yield from (f"{name}.{each}" for each in inner)
            elif with_calls and not _is_callable_as(node, getattr(owner, name, None)):
                yield f"{name}()"


def _fields(owner):
    bases = inspect.getmro(owner) if inspect.isclass(owner) else ()
    return {name for base in bases for name in inspect.get_annotations(base)}


def _public_names(node):
    for target in getattr(node, "targets", [getattr(node, "target", node)]):
        for each in getattr(target, "elts", [target]):
            name = getattr(each, "name", getattr(each, "id", "_"))
            if name == "__init__" or not (name.startswith("_") or name == "log"):
                yield name


def _is_callable_as(node, function):
    """Return whether a function takes a released definition's arguments, and needs no others."""
    if not (isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and callable(function)):
        return True
    signature = inspect.signature(function)
    positional = [each.arg for each in (*node.args.posonlyargs, *node.args.args)]
    if "classmethod" in map(ast.unparse, node.decorator_list):  # Callers do not pass the class.
        positional = positional[1:]
    try:
        signature.bind(*positional, **{each.arg: None for each in node.args.kwonlyargs})
    except TypeError:
        return False
    return True

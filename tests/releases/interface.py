"""What a release let programs import and call, read from its source in git's history."""

import ast
import importlib
import inspect
import subprocess
import tarfile
from functools import cache
from io import BytesIO
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
SOURCE = ("sheepfs", "storaged", "tools")
FRONT_ENDS = ("sheepctl", "ebs", "console", "sheepfs_csi", "local")
PACKAGES = ("sheepfs", "storaged", "sheephost", *FRONT_ENDS)


def released_modules(release):
    """Yield the name and the source of each module."""
    done = subprocess.run(["git", "archive", release, *SOURCE], cwd=REPOSITORY, capture_output=True)
    if done.returncode:
        pytest.skip(f"not applicable: this checkout does not have {release}")
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        for file in archive:
            path = file.name.removeprefix("tools/")
            if path.endswith(".py") and path.partition("/")[0] in PACKAGES:
                name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                yield name, archive.extractfile(file).read()


@cache
def broken(module, source, *, with_calls):
    """Return the names of a released module that are gone. None: the module itself is gone.

    With `with_calls`, a name also counts if its released arguments no longer fit.
    """
    try:
        current = importlib.import_module(module)
    except ModuleNotFoundError:
        return None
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

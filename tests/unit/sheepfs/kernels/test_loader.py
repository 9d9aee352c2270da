"""Which form of a kernel runs, tried with a kernel that only tells its form."""

import os
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES

import pytest

from e2e.soak import slow
from sheepfs import kernels

pytestmark = slow


SOURCE = """
#include <Python.h>
static PyObject *form(PyObject *module, PyObject *unused) { return PyUnicode_FromString("C"); }
static PyMethodDef methods[] = {{"form", form, METH_NOARGS, NULL}, {0}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_probe", .m_methods = methods};
PyMODINIT_FUNC PyInit__probe(void) { return PyModuleDef_Init(&definition); }
"""
ASK = """
from sheepfs import kernels
from sheepfs.kernels import probe
print(kernels.pick(probe.form)(), kernels.describe())
"""
COMPILED, TWIN = "C kernels: probe compiled\n", "twin kernels: probe in Python\n"


class Tree:
    def __init__(self, root):
        self.root, self.folder = root, root / "sheepfs/kernels"
        self.folder.mkdir(parents=True)
        (root / "sheepfs/__init__.py").touch()
        for name in ("__init__.py", "build.py"):
            shutil.copy(kernels.FOLDER / name, self.folder)
        (self.folder / "probe.c").write_text(SOURCE)
        (self.folder / "probe.py").write_text("def form(): return 'twin'")

    def python(self, *arguments, **variables):
        env = {"PATH": os.environ["PATH"], **variables}
        line = [sys.executable, "-S", *arguments]
        return subprocess.run(line, cwd=self.root, env=env, capture_output=True, text=True)

    def build(self, **variables):
        return self.python("-m", "sheepfs.kernels.build", **variables)

    def ask(self, **variables):
        done = self.python("-c", ASK, **variables)
        return done.stdout, done.stderr


@pytest.fixture
def tree(tmp_path):
    return Tree(tmp_path)


def test_the_twin_runs_until_the_kernel_is_built_and_when_it_is_asked_for(tree):
    assert tree.ask() == (TWIN, "")
    assert tree.build().returncode == 0
    assert tree.ask() == (COMPILED, "")
    assert tree.ask(SHEEPFS_KERNELS="0") == (TWIN, "")
    assert tree.build(CC="false").returncode == 0, "nothing has changed"


@pytest.mark.parametrize("changed", ["probe.c", "shared.h"])
def test_a_module_of_other_source_is_not_used_and_is_built_again(tree, changed):
    tree.build()
    with (tree.folder / changed).open("a") as file:
        file.write("/* changed */\n")
    form, warning = tree.ask()
    assert form == TWIN
    assert "probe.c is compiled from other source" in warning
    tree.build()
    assert tree.ask() == (COMPILED, "")


def test_a_module_of_another_processor_is_not_used_and_is_built_again(tree):
    tree.build()
    module = tree.folder / "_probe.abi3.so"
    module.write_bytes(module.read_bytes().replace(os.uname().machine.encode(), b"other"))
    assert tree.ask()[0] == TWIN
    tree.build()
    assert tree.ask() == (COMPILED, "")


def test_a_module_under_a_name_that_python_prefers_is_not_loaded(tree):
    tree.build()
    (tree.folder / f"_probe{EXTENSION_SUFFIXES[0]}").write_text("left by another build")
    assert tree.ask() == (COMPILED, "")


def test_a_failed_build_says_what_it_needs_and_leaves_nothing(tree):
    done = tree.build(CC="no-such-compiler")
    assert done.returncode == 1
    assert "libxxhash-dev" in done.stderr
    assert not [*tree.folder.glob("*.so"), *tree.folder.glob(".*")]

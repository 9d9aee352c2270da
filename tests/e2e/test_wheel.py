"""What pip installs is the whole product, with no checkout beside it."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from itertools import product
from pathlib import Path

import pytest

from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs import __version__, kernels, version

pytestmark = in_soak

REPOSITORY = Path(__file__).parents[2]
PROGRAM = """
import sheepfs
assert "installed" in sheepfs.__file__
with sheepfs.connect() as cluster, cluster.vdi("vm2.raw").open("rb") as file:
    print(file.read(4))
"""


def run(*argv, cwd, **variables):
    env = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"} | variables
    done = subprocess.run(argv, cwd=cwd, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def copy_source(source):
    built = shutil.ignore_patterns("*.so", "__pycache__")
    for name in ("sheepfs", "storaged", "systemd", "tools"):
        shutil.copytree(REPOSITORY / name, source / name, symlinks=True, ignore=built)
    for name in ("LICENSE", "README.md", "pyproject.toml"):
        shutil.copy(REPOSITORY / name, source)
    version.write_stamp(source)
    return source


def install(source, venv, **variables):
    """Return the `bin` of a new environment, which borrows only the libraries from this one."""
    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=venv)
    pip = (sys.executable, "-m", "pip", "--python", venv / "bin/python")
    run(*pip, "install", "--no-deps", "--no-cache-dir", source, cwd=venv, **variables)
    (site,) = venv.glob("lib/*/site-packages")
    (site / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    assert (site / "sheepfs/py.typed").exists()
    return venv / "bin"


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Installed by way of an sdist and a wheel, so that what either leaves out is missed."""
    source, tools = copy_source(tmp_path_factory.mktemp("source")), tmp_path_factory.mktemp("tools")
    build_system = tomllib.loads((source / "pyproject.toml").read_text())["build-system"]
    pip = (sys.executable, "-m", "pip")
    run(*pip, "install", "--target", tools, *build_system["requires"], cwd=tools)
    make_sdist = f"import {build_system['build-backend']} as backend; backend.build_sdist('dist')"
    run(sys.executable, "-S", "-P", "-c", make_sdist, cwd=source, PYTHONPATH=str(tools))
    run(*pip, "wheel", "--no-deps", "--no-cache-dir", *source.glob("dist/*.tar.gz"), cwd=tools)
    shutil.rmtree(source)
    (wheel,) = tools.glob("sheepfs-*-cp311-abi3-linux_*.whl")
    return install(wheel, tmp_path_factory.mktemp("installed"))


def test_without_a_compiler_the_twins_are_installed(tmp_path_factory):
    source, venv = copy_source(tmp_path_factory.mktemp("source")), tmp_path_factory.mktemp("twins")
    programs = install(source, venv, CC="false")
    run(programs / "sheepfs-storaged", "--version", cwd=venv)
    describe = "from sheepfs import kernels; print(kernels.describe())"
    said = run(programs / "python", "-c", describe, cwd=venv)
    for name in kernels.names():
        assert f"{name} in Python" in said


def test_quickstart_gives_a_mount_a_console_and_the_api(programs, tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    try:
        said = run(programs / "sheepctl", "quickstart", "--detach", "--console", cwd=tmp_path)
        assert "(name admin, password " in said
        run("qemu-img", "create", "-f", "raw", "mnt/vm2.raw", "8M", cwd=tmp_path)
        run("qemu-io", "-f", "raw", "-c", "write -P 120 0 4k", "mnt/vm2.raw", cwd=tmp_path)
        etcd = LocalCluster(tmp_path / ".sheepfs").etcd_address
        read = run(programs / "python", "-c", PROGRAM, cwd=tmp_path, SHEEPFS_ETCD=etcd)
        assert read == "b'xxxx'\n"
        for program, name in product(("node1", "mount"), kernels.names()):
            assert f"{name} compiled" in (tmp_path / f".sheepfs/run/{program}.log").read_text()
        run(programs / "sheepctl", "quickstart", "--stop", cwd=tmp_path)
        assert not LocalCluster(tmp_path / ".sheepfs").running()
    finally:
        LocalCluster(tmp_path / ".sheepfs").destroy()


def test_the_kernels_have_names_that_every_python_knows(programs):
    found = {file.name for file in programs.parent.glob("lib/*/site-packages/sheepfs/kernels/*.so")}
    assert found == {f"_{name}.abi3.so" for name in kernels.names()}


def test_an_installation_knows_its_version(programs, tmp_path):
    assert run(programs / "sheepctl", "--version", cwd=tmp_path) == f"sheepctl {__version__}\n"
    assert any(programs.parent.glob(f"lib/*/site-packages/sheepfs-{__version__}.dist-info"))


def test_the_units_run_the_installed_programs(programs, tmp_path):
    run(programs / "sheepctl", "units", "units", cwd=tmp_path)
    for unit in (REPOSITORY / "systemd").iterdir():
        wanted = unit.read_text().replace("/opt/sheepfs/.venv/bin", str(programs))
        assert (tmp_path / "units" / unit.name).read_text() == wanted


def test_an_installation_has_the_stubs_and_the_files_that_set_up_a_host(programs):
    (site,) = programs.parent.glob("lib/*/site-packages")
    for root, pattern in (
        (REPOSITORY, "sheepfs/**/*.pyi"),
        (REPOSITORY / "tools", "sheephost/**/*.py"),
        (REPOSITORY / "tools", "sheephost/system/units/*"),
        (REPOSITORY / "tools", "sheephost/system/etcd-drop-in.conf"),
    ):
        wanted = {file.relative_to(root) for file in root.glob(pattern)}
        assert wanted, pattern
        assert {file.relative_to(site) for file in site.glob(pattern)} == wanted


def test_mypy_accepts_the_examples_of_the_manual(programs, tmp_path):
    page = (REPOSITORY / "docs/reference/python.md").read_text()
    for number, example in enumerate(re.findall(r"```python\n(.*?)```", page, re.S)):
        (tmp_path / f"example_{number}.py").write_text(example)
    # This shows that mypy knows the types behind a stub, and does not just accept anything.
    (tmp_path / "typed.py").write_text("from sheepfs.api import vdis\nreveal_type(vdis.get)\n")
    said = run(programs / "python", "-m", "mypy", "--strict", ".", cwd=tmp_path)
    assert "sheepfs.admin.base.records.VdiInfo" in said

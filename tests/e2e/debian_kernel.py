"""Run a Python program in a guest with Debian's kernel."""

from __future__ import annotations

import compileall
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

import pytest

from e2e import guest
from e2e.mounted_cluster import missing_for_mount

IMPORTS = (
    "import fakes.memory_mount, unit.sheepfs.mount.test_without_resend,"
    " e2e.lone_node, storaged.__main__,"
    " sheepctl.commands.vdi, sheepfs.cluster.connecting, sheepfs.mount.__main__"
)
SOURCES = (
    *("sheepfs", "storaged", "systemd", "tools/sheepctl", "tools/sheephost"),
    *("tests/e2e", "tests/fakes", "tests/unit/sheepfs/mount"),
)
PROGRAMS = "etcd", "losetup", "mkfs.ext4", "mount", "setpriv", "umount"
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
for module in /modules/*; do insmod $module; done
ip link set lo up
PATH=/bin PYTHONPATH=/src:/src/tests:/src/tools {python} -u /run_tests.py {tests}
poweroff -nf
"""


def imported_packages() -> list[Path]:
    """Return the installed packages that the guest needs; all of them would take long to unpack."""
    code = f"{IMPORTS}, sys\nfor m in [*sys.modules.values()]: print(vars(m).get('__file__'))"
    files = subprocess.check_output(
        [sys.executable, "-c", code], cwd=guest.REPOSITORY / "tests", text=True
    )
    site = Path(sysconfig.get_path("purelib"))
    inside = [Path(file) for file in files.splitlines() if Path(file).is_relative_to(site)]
    return sorted({site / file.relative_to(site).parts[0] for file in inside})


def copy(source: Path, target: Path, *left_out: str) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        unneeded = shutil.ignore_patterns("test", "_tests", "config-*", "site-packages", *left_out)
        shutil.copytree(source, target, ignore=unneeded, ignore_dangling_symlinks=True)
    else:
        shutil.copy2(source, target)


def build_initramfs(
    directory: Path,
    script: str,
    tests: tuple[str, ...],
    files: Sequence[Path] = (),
    modules: Sequence[str] = (),
) -> Path:
    root, python = directory / "root", Path(sys.executable).resolve()
    for name in ("proc", "sys", "dev", "tmp", "modules"):
        (root / name).mkdir(parents=True)
    for name in SOURCES:
        copy(guest.REPOSITORY / name, root / "src" / name)
    compileall.compile_dir(root / "src", quiet=1)
    for package in imported_packages():
        copy(package, root / "src" / package.name)
    stdlib = Path(sysconfig.get_path("stdlib")).resolve()
    copy(stdlib, root / stdlib.relative_to("/"), "sitecustomize*")
    busybox = shutil.which("busybox") or "/bin/busybox"
    copy(Path(busybox), root / "bin" / "busybox")
    programs = [Path(shutil.which(name, path=guest.PATH) or name) for name in PROGRAMS]
    programs += files
    for program in programs:
        copy(program, root / "bin" / program.name)
    # The originals of Python's modules, since they may name libraries relative to their own place.
    linked = [python, *programs, *stdlib.glob("lib-dynload/*.so"), *root.glob("src/**/*.so")]
    needed = {library for file in linked for library in guest.libraries(str(file))}
    for file in {python, *needed}:
        if file.is_file() and not file.is_relative_to(root):
            copy(file, root / file.relative_to("/"))
    for number, module in enumerate(
        guest.module_closure(["fuse", "loop", *guest.MODULES, *modules])
    ):
        (root / "modules" / f"{number:02}.ko").write_bytes(guest.read_module(module))
    (root / "run_tests.py").write_text(script)
    (root / "init").write_text(INIT.format(python=python, tests=" ".join(tests)))
    (root / "init").chmod(0o755)
    names = "\n".join(str(path.relative_to(root)) for path in sorted(root.rglob("*")))
    initramfs = directory / "initramfs.cpio"
    with initramfs.open("wb") as packed:
        argv = ["cpio", "--quiet", "-o", "-H", "newc"]
        subprocess.run(argv, cwd=root, input=names.encode(), stdout=packed, check=True)
    shutil.rmtree(root)
    return initramfs


def run_in_guest(
    directory: Path,
    script: str,
    tests: tuple[str, ...],
    *options: str,
    files: Sequence[Path] = (),
    modules: Sequence[str] = (),
) -> None:
    """Run a script; the guest also gets `files` in its /bin, and loads the kernel's `modules`."""
    if reason := guest.missing_for_guest() or missing_for_mount():
        pytest.skip(reason)
    initramfs = build_initramfs(directory, script, tests, files, modules)
    argv = [
        *(guest.EMULATOR, *(guest.BOARD or ("-cpu", "Nehalem"))),
        *("-accel", "tcg", "-icount", "shift=0,sleep=off"),
        *("-m", "2048", "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"),
        *("-kernel", str(guest.kernel_image()), "-initrd", str(initramfs)),
        *("-append", f"{guest.OPTIONS} mitigations=off init_on_alloc=0"),
        *options,
    ]
    # A file, so that a guest that hangs leaves its last words.
    with (directory / "console").open("wb") as file:
        subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=file, check=True, timeout=1800)
    console = (directory / "console").read_text(errors="replace")
    initramfs.unlink()
    print(console)
    assert all(f"PASSED {name}" in console for name in tests)

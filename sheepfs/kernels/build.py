"""Compile the kernels whose source has changed: `python -m sheepfs.kernels.build`.

Needs a C compiler, Python's headers and xxhash.h. Honours CC, CPPFLAGS, CFLAGS and LDFLAGS.
Imports only the standard library, since it also runs while sheepfs is being installed.
"""

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from sheepfs import kernels

FLAGS = (
    *("-std=gnu11", "-O3", "-shared", "-fPIC", "-fvisibility=hidden", "-fstack-protector-strong"),
    *("-Wall", "-Wextra", "-Wno-unused-parameter", "-Werror=implicit-function-declaration"),
    # The stable ABI: one module serves Python 3.11 and all later ones.
    "-DPy_LIMITED_API=0x030B0000",
    # No library is needed at run time.
    "-DXXH_INLINE_ALL=",
)


class BuildError(Exception):
    """A kernel did not compile. The compiler has said why on standard error."""


def compile_kernel(name: str, target: Path) -> None:
    """Compile one kernel. `target` is replaced at once, so running processes keep the old one.

    Raises:
        BuildError: The compiler is missing or has failed.
    """
    compiler = shlex.split(os.environ.get("CC") or "gcc")
    chosen = " ".join(os.environ.get(flags, "") for flags in ("CPPFLAGS", "CFLAGS", "LDFLAGS"))
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".build-", dir=target.parent) as scratch:
        stamp, made = Path(scratch, "stamp.c"), Path(scratch, target.name)
        stamp.write_text(
            '__attribute__((visibility("default")))\n'
            f'const char sheepfs_source_stamp[] = "{kernels.source_stamp(name)}";\n'
        )
        command = [*compiler, *shlex.split(chosen), *FLAGS]
        command += ["-isystem", sysconfig.get_path("include"), "-o", str(made)]
        try:
            subprocess.run([*command, kernels.FOLDER / f"{name}.c", stamp], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            needs = "on Debian it needs gcc, libc6-dev, python3-dev and libxxhash-dev"
            raise BuildError(f"could not compile {name}.c; {needs}") from error
        made.replace(target)


def main() -> None:
    try:
        for name in kernels.names():
            if not kernels.is_current(name):
                print(f"Compiling {kernels.FOLDER / name}.c", file=sys.stderr)
                compile_kernel(name, kernels.module_path(name))
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()

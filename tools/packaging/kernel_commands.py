"""Commands of setuptools that put kernels and version into a wheel. pyproject.toml names them."""

import sys
from pathlib import Path

from setuptools import Extension
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

# setuptools loads this file by its path, without the source tree on sys.path.
sys.path.insert(0, str(Path(__file__).parents[2]))

from sheepfs import kernels
from sheepfs.kernels.build import BuildError, compile_kernel
from sheepfs.version import write_stamp


def extensions() -> list[Extension]:
    """Return an extension for each C file: pyproject.toml could only list them one by one."""
    return [
        Extension(
            f"sheepfs.kernels._{name}",
            sources=[f"sheepfs/kernels/{name}.c"],
            optional=True,
            py_limited_api=True,
        )
        for name in kernels.names()
    ]


class Wheel(bdist_wheel):  # type: ignore[misc]
    """Declare the extensions before the wheel's platform is chosen."""

    def finalize_options(self) -> None:
        self.distribution.ext_modules = extensions()
        super().finalize_options()


class SourceArchive(sdist):  # type: ignore[misc]
    """Take this file along, since a wheel cannot be built without it."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, [*files, "tools/packaging/kernel_commands.py"])
        write_stamp(Path(base_dir))


class CopyModules(build_py):  # type: ignore[misc]
    """Record the commit, since an installation has no repository to ask."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            write_stamp(Path(self.build_lib))


class CompileKernels(build_ext):  # type: ignore[misc]
    """Compile as a checkout does. Where that fails, the installation works with the twins."""

    def get_ext_filename(self, fullname: str) -> str:
        """Use the loader's suffix. On Python 3.15, setuptools would add the platform to it."""
        return str(Path(*fullname.split("."))) + kernels.SUFFIX

    def build_extension(self, extension: Extension) -> None:
        target = Path(self.get_ext_fullpath(extension.name))
        target.unlink(missing_ok=True)
        try:
            compile_kernel(Path(extension.sources[0]).stem, target)
        except BuildError as error:
            self.warn(f"{error}. Its slower Python twin will run instead.")

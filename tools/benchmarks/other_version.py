"""The code of another commit, for a cluster that a benchmark compares with this version."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def unpack(commit: str, directory: Path, *more: str) -> Path:
    """Put a commit's daemon and mount in a new directory, compile its kernels, and return it.

    Args:
        more: other paths of the repository to unpack.
    """
    directory.mkdir()
    git = ["git", "-C", str(REPOSITORY), "archive", "--end-of-options", commit]
    paths = "sheepfs", "storaged", *more
    tree = subprocess.run([*git, *paths], check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-xC", str(directory)], input=tree, check=True)
    if (directory / "sheepfs/kernels").exists():
        build = [sys.executable, "-E", "-m", "sheepfs.kernels.build"]
        subprocess.run(build, cwd=directory, check=True, stdout=sys.stderr)
    return directory

"""Run `tools/quickstart` in a directory of the test."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.mounted_cluster import missing_for_mount
from sheepctl.quickstart.local_cluster import LocalCluster, is_mounted, unmount_lazily

REPOSITORY = Path(__file__).resolve().parents[2]


class Quickstart:
    """Runs the script in a directory of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "sheepfs"
        self.mount = directory / "mnt"

    def argv(self, *arguments: str) -> list[str]:
        script = str(REPOSITORY / "tools" / "quickstart")
        return [script, "--dir", str(self.directory), "--mount", str(self.mount), *arguments]

    def run(self, *arguments: str) -> str:
        done = subprocess.run(
            self.argv(*arguments), capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def processes(self) -> list[str]:
        """Command lines of all processes that work in the directory."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                try:
                    line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
                except (OSError, UnicodeDecodeError):
                    continue
                if str(self.directory) in line and "quickstart" not in line:
                    found.append(line)
        return found

    def assert_nothing_left(self) -> None:
        assert self.processes() == []
        assert not is_mounted(self.mount)


@pytest.fixture
def quickstart(tmp_path: Path) -> Iterator[Quickstart]:
    if reason := missing_for_mount():
        pytest.skip(reason)
    if not (REPOSITORY / ".venv" / "bin" / "python").exists():
        pytest.skip("no .venv: tools/test makes it")
    result = Quickstart(tmp_path)
    yield result
    LocalCluster(result.directory).destroy()
    if is_mounted(result.mount):
        unmount_lazily(result.mount)

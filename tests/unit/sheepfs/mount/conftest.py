"""Fixtures: a real mount of a cluster in memory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fakes.mount_process import MountProcess, can_mount


@pytest.fixture
def unmounted(tmp_path: Path) -> Iterator[MountProcess]:
    """A mount that has not been started."""
    if not can_mount():
        pytest.skip("needs /dev/fuse, and root or fusermount3")
    mount = MountProcess(tmp_path)
    yield mount
    mount.clean_up()


@pytest.fixture(scope="module")
def shared_mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountProcess]:
    """One mount for all tests of a module, which use file names of their own."""
    if not can_mount():
        pytest.skip("needs /dev/fuse, and root or fusermount3")
    mount = MountProcess(tmp_path_factory.mktemp("mount"))
    try:
        mount.start(
            MEMORY_VDIS="held.raw,bad.raw,full.raw",
            # What a signal should end at once must not pass by waiting this out.
            MEMORY_PATIENCE="3600",
            MEMORY_CONTROL=str(mount.path.parent / "control"),
        )
        yield mount
    finally:
        mount.clean_up()

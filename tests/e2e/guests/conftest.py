"""Fixtures of the tests with guests."""

import pytest


@pytest.fixture
def mounts(mounted, tmp_path):
    """Two mounts of one cluster, as two hosts have them."""
    other = tmp_path / "other"
    mounted.cluster.mount(other)
    yield mounted.path, other
    mounted.cluster.unmount(other)

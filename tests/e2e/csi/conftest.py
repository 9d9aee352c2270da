"""Two hosts of one cluster, whose drivers run in the test's process."""

import pytest

from e2e.csi.host import connect, missing_for_driver, served_here


@pytest.fixture(scope="module")
def cluster(request):
    if reason := missing_for_driver():
        pytest.skip(reason)
    with connect(request.getfixturevalue("shared_cluster").cluster) as connection:
        yield connection


@pytest.fixture(scope="module")
def a(cluster, shared_cluster, tmp_path_factory):
    where = (shared_cluster.path, tmp_path_factory.mktemp("a"))
    with served_here(shared_cluster.cluster, cluster, *where) as host:
        yield host


@pytest.fixture(scope="module")
def b(cluster, shared_cluster, tmp_path_factory):
    mount, directory = tmp_path_factory.mktemp("mnt"), tmp_path_factory.mktemp("b")
    shared_cluster.cluster.mount(mount)
    with served_here(shared_cluster.cluster, cluster, mount, directory) as host:
        yield host

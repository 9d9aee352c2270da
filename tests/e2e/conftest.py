"""Clusters for the end-to-end tests: real etcd, real daemons, a real mount.

`SHEEPFS_SOAK=1` runs the tests at the lengths that the project promises; without it they are cut
to fit into `tools/test`. With `SHEEPFS_SECURE=1` clusters have certificates, and what the tests do
themselves is done as mounts do it. Logs of a failed test are shown with its report.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

import pytest

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount
from e2e.soak import SOAK
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.net.transport import TCP

SECURE = os.environ.get("SHEEPFS_SECURE") == "1"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Everything in this directory is end-to-end, and comes last: the fast tests fail first."""
    ours = {item for item in items if item.nodeid.startswith("tests/e2e/")}
    for item in ours:
        item.add_marker(pytest.mark.e2e)
    items.sort(key=lambda item: item in ours)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Put the ends of the programs' logs into the report of a failed test."""
    report = yield
    if report is not None and report.failed:
        fixtures = getattr(item, "funcargs", {}).values()
        mounted = (getattr(fixture, "mounted", fixture) for fixture in fixtures)
        found = next((one for one in mounted if isinstance(one, Mounted)), None)
        cluster: LocalCluster | None = found.cluster if found else None
        for process in cluster.processes() if cluster else ():
            report.sections.append((f"log of {process.name}", process.last_words(60)))
    return report


@pytest.fixture(scope="session")
def soak() -> bool:
    """Whether to run at full length."""
    return SOAK


@pytest.fixture(scope="module")
def new_cluster(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[[], Mounted]]:
    """Yield a function that starts another mounted cluster of three nodes."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    started: list[Mounted] = []

    def new(secure: bool = SECURE) -> Mounted:
        directory = tmp_path_factory.mktemp("cluster")
        mounted = Mounted(QuickCluster(directory / "data", secure=secure), directory / "mnt")
        started.append(mounted)
        mounted.start()
        if SECURE:
            TCP.use_identity(mounted.cluster.mount_identity)
        return mounted

    yield new
    for mounted in started:
        mounted.cluster.destroy()


@pytest.fixture(scope="module")
def shared_cluster(new_cluster: Callable[[], Mounted]) -> Mounted:
    """One cluster for all tests of a module; each test uses VDIs of its own."""
    return new_cluster()


@pytest.fixture
def mounted(shared_cluster: Mounted) -> Mounted:
    """The module's cluster, with everything running that an earlier test may have killed."""
    shared_cluster.start()
    return shared_cluster

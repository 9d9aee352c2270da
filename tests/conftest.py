"""Fixtures that tests of several layers use."""

from __future__ import annotations

import gc
import logging
import os
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from hypothesis import settings

from e2e.soak import SOAK
from fakes.etcd_process import EtcdProcess
from fakes.memory_etcd import FakeEtcd
from sheepfs.net import object_lists
from sheepfs.runtime import buffers
from sheepfs.runtime.service import DEFAULT_ETCD, calm_garbage_collector
from storaged.replica import local
from storaged.store.segments.sizes import PREALLOCATE

if TYPE_CHECKING:
    from fakes.s3_server import S3Server


pytest_plugins = [
    f"harness.{name}" for name in ("leftovers", "prerequisites", "reporting", "selection", "stalls")
]

# A failed assertion in these support modules shows its values, as in a test file.
pytest.register_assert_rewrite(
    "unit.sheepfs.admin.backup.targets.sites",
    "e2e.disk_contents",
    "e2e.ordered_writer",
    "e2e.quickstart_script",
    "e2e.transfer_site",
    "unit.sheepfs.mount.tapped",
    "unit.storaged.replica.one_object",
    "unit.storaged.store.segments.model",
    "sim.lost_logs",
    "sim.outages",
    "sim.sick_nodes",
    "sim.stories",
    "sim.two_hosts",
    "unit.tools.ebs.ebs_direct",
    "unit.tools.ebs.ebs_shop",
    "unit.sheepfs.volume.cached_writes",
)

# Only a soak draws new examples. How long one takes only tells how busy the machine is.
settings.register_profile(
    "sheepfs", max_examples=1000 if SOAK else 30, deadline=None, derandomize=not SOAK
)
settings.load_profile("sheepfs")


def pytest_configure() -> None:
    """Make the run independent of its shell, and of what /etc/default/sheepfs says here.

    A shell starts what runs in the background with SIGINT ignored, and tests send Ctrl-C.
    """
    os.environ["SHEEPFS_ETCD"] = DEFAULT_ETCD
    os.environ.pop("SHEEPFS_CLUSTER", None)
    if not SOAK:  # Dozens of nodes share one file system.
        os.environ.setdefault(PREALLOCATE, "64")
    os.environ["no_proxy"] = ",".join(filter(None, (os.environ.get("no_proxy"), "127.0.0.1")))
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """What was imported need not be searched for garbage again and again."""
    calm_garbage_collector()


def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo) -> None:
    """A nursery wraps Ctrl-C in a group, which would fail one test and let the run go on."""
    error = call.excinfo and call.excinfo.value
    if isinstance(error, BaseExceptionGroup) and error.subgroup(KeyboardInterrupt):
        item.session.shouldstop = "Ctrl-C"


@pytest.fixture
def only_flushes_sync(monkeypatch):
    """Have a segment store log nothing by the clock, and call `fdatasync` for each append."""
    monkeypatch.setattr("storaged.store.store.TICK_S", 3600)
    monkeypatch.setattr("storaged.store.opening._direct_writer", lambda disk: None)


@pytest.fixture(autouse=True, scope="session")
def _no_libvirt() -> Iterator[None]:
    """Keep backups in this process from asking the machine's own libvirt for its VMs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sheepfs.admin.hypervisor.local_vms.LIBVIRT_SIGNS", ())
        yield


@pytest.fixture(autouse=True)
def _own_logging() -> Iterator[None]:
    """Undo a program's setup of logging. Events go to etcd, so levels change a story's course."""
    root = logging.getLogger()
    handlers = root.handlers[:]
    levels = {name: logging.getLogger(name).level for name in ("root", "sheepfs", "storaged")}
    yield
    root.handlers[:] = handlers
    for name, level in levels.items():
        if logging.getLogger(name).level != level:
            logging.getLogger(name).setLevel(level)


@pytest.fixture
def fake_etcd() -> FakeEtcd:
    """A client of an etcd in memory; `fake_etcd.server.client()` gives others."""
    return FakeEtcd()


@pytest.fixture(scope="session")
def etcd_process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdProcess]:
    """One real etcd for the whole run: tests keep to keys of their own and leave it running."""
    process = EtcdProcess(tmp_path_factory.mktemp("session-etcd"))
    process.start()
    yield process
    process.stop()


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """One real S3 server for the whole run: tests keep to prefixes of their own (`new_url`)."""
    # Only here, since botocore takes long to import.
    from fakes.s3_server import S3Server, missing_for_s3

    if reason := missing_for_s3():
        pytest.skip(reason)
    server = S3Server(tmp_path_factory.mktemp("session-s3"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def short_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have every list of more than two objects, or VDIs, told in pieces."""
    monkeypatch.setattr(object_lists, "PIECE", 2)
    monkeypatch.setattr(object_lists, "FENCES_PIECE", 2)
    monkeypatch.setattr(local, "PIECE", 2)


@pytest.fixture
def free_buffers():
    """Take back the buffers for large requests that the stores of earlier tests still hold."""
    if any(len(kind.free) < kind.count * 3 // 4 for kind in (buffers._Loan, buffers._ObjectLoan)):
        gc.collect()

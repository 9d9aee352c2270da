"""`sheepfs.connect()` on an etcd in memory, and what the package exports."""

from __future__ import annotations

import ast
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

import sheepfs
from fakes.memory_etcd import FakeEtcd, FakeServer
from fakes.sheepctl_bench import Bench
from harness.paths import REPOSITORY
from sheepfs.admin.base import session
from sheepfs.admin.disks import open_vdi, vdis
from sheepfs.core.errors import NoSpaceError


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[sheepfs.Connection]:
    server = FakeServer()
    Bench(server, lambda: ("", ""))
    monkeypatch.setattr(session, "Etcd", lambda _endpoint: FakeEtcd(server))
    monkeypatch.setenv("SHEEPFS_ETCD", "127.0.0.1:1")
    monkeypatch.setenv("SHEEPFS_CLUSTER", "test")
    with sheepfs.connect() as connection:
        yield connection


def loops() -> int:
    return sum(thread.name == "sheepfs" for thread in threading.enumerate())


def test_importing_the_package_imports_nothing_else() -> None:
    program = (
        "import sys, sheepfs; print([m for m in sys.modules if 'sheepfs.' in m or m == 'trio'])"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


def test_the_stub_names_what_the_package_exports() -> None:
    stub = ast.parse((REPOSITORY / "sheepfs/__init__.pyi").read_text())
    imports = [node for node in stub.body if isinstance(node, ast.ImportFrom)]
    named = {(node.module, alias.asname) for node in imports for alias in node.names}
    assert named == {(home, name) for home, names in sheepfs._PUBLIC.items() for name in names}
    assert all(getattr(sheepfs, name) for name in sheepfs.__all__)


def test_the_manual_names_every_public_method() -> None:
    told = set(re.findall(r"`(\w+)[`(]", (REPOSITORY / "docs/reference/python.md").read_text()))
    for kind in (sheepfs.Connection, sheepfs.Vdi, sheepfs.Snapshot):
        assert {name for name in vars(kind) if not name.startswith("_")} <= told


def test_records_change_without_any_storage_daemon(cluster: sheepfs.Connection) -> None:
    disk = cluster.create_vdi("a/disk.img", "1G", attributes={"os": "debian"})
    cluster.create_vdi("b", 4096, attributes={"os": "bsd"})
    assert cluster.vdi("a/disk.img") == cluster.vdi(disk.id) == disk
    assert cluster.vdis(attributes={"os": "debian"}) == cluster.vdis("a") == [disk]
    assert len(cluster.vdis(attributes={"os": None})) == 2
    disk.rename("c")
    later = cluster.create_vdi("a/disk.img", "1G")
    assert disk.delete().name == "c"
    assert disk.delete(missing_ok=True) is None
    assert later.refresh() == later
    assert [item.id for item in cluster.trash()] == [disk.id]
    assert cluster.undelete(disk.id, "d") == "d"
    assert cluster.health().verdict == "down"


def test_threads_share_a_connection(cluster: sheepfs.Connection) -> None:
    with ThreadPoolExecutor(8) as pool:
        made = list(
            pool.map(lambda n: cluster.create_vdi(f"v{n % 4}", "1G", exist_ok=True), range(32))
        )
    assert sorted({disk.id for disk in made}) == sorted(disk.id for disk in cluster.vdis())
    assert len(cluster.vdis()) == 4


def test_a_failed_connect_leaves_no_thread(cluster: sheepfs.Connection) -> None:
    with pytest.raises(sheepfs.SheepError, match="no cluster called 'other'"):
        sheepfs.connect(cluster="other")
    with pytest.raises(sheepfs.SheepError, match="give a string"):
        sheepfs.connect(cluster=5)
    assert loops() == 1


def test_a_second_identity_is_refused(cluster: sheepfs.Connection, tmp_path: Path) -> None:
    with pytest.raises(sheepfs.SheepError, match="another connection"):
        sheepfs.connect(identity=tmp_path)


def test_closing_ends_the_calls_in_progress_and_refuses_later_ones(
    cluster: sheepfs.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, began = cluster.create_vdi("a", "1G"), threading.Event()

    async def hang(*_: object) -> None:
        began.set()
        await trio.sleep_forever()

    monkeypatch.setattr(vdis, "list_all", hang)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(cluster.vdis)
        assert began.wait(30)
        cluster.close()
        for call in (waiting.result, disk.refresh, disk.open):
            with pytest.raises(sheepfs.SheepError) as raised:
                call()
            assert raised.value.code == "closed"
    assert loops() == 0


def test_ctrl_c_cancels_a_call_and_waits_for_its_cleanup(
    cluster: sheepfs.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    cleaned = []

    async def hang(*_: object) -> None:
        try:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.lowlevel.checkpoint()
                cleaned.append(True)

    monkeypatch.setattr(vdis, "list_all", hang)
    with pytest.raises(KeyboardInterrupt):
        cluster.vdis()
    assert cleaned
    assert cluster.create_vdi("a", "1G").name == "a"


def test_ctrl_c_right_after_a_call_was_handed_over_cancels_it(
    cluster: sheepfs.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, cleaned, start = threading.Event(), [], cluster._loop._start

    async def hang(*_: object) -> None:
        try:
            running.set()
            await trio.sleep_forever()
        finally:
            cleaned.append(True)

    def interrupted(*arguments: object) -> None:
        start(*arguments)
        assert running.wait(30)
        raise KeyboardInterrupt

    monkeypatch.setattr(vdis, "list_all", hang)
    monkeypatch.setattr(cluster._loop, "_start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cluster.vdis()
    assert cleaned


@pytest.mark.parametrize("closer", ["file", "connection"])
def test_an_interrupted_close_still_reports_its_flush(
    cluster: sheepfs.Connection, monkeypatch: pytest.MonkeyPatch, closer: str
) -> None:
    interrupted = threading.Event()

    @asynccontextmanager
    async def full(*_: object, writable: bool):
        yield SimpleNamespace(name="a")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        await trio.to_thread.run_sync(interrupted.wait, 30)
        raise NoSpaceError("full")

    monkeypatch.setattr(open_vdi, "open_vdi", full)
    file = cluster.create_vdi("a", "1G").open("r+b")
    with pytest.raises(KeyboardInterrupt):
        file.close()
    interrupted.set()
    with pytest.raises(sheepfs.FileError, match="full"):
        (file if closer == "file" else cluster).close()
    file.close()

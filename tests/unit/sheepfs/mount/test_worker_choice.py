"""The parts of workers that need no mount: choices, paths, options and metrics."""

import signal
import subprocess
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from sheepfs.core.errors import UnreachableError
from sheepfs.mount import worker_paths
from sheepfs.mount.__main__ import PROGRAM, _leave_when_safe, _watch_signals, parse
from sheepfs.mount.handover import Handover
from sheepfs.mount.opening_threads import _is_confined
from sheepfs.mount.redirects import Redirects
from sheepfs.mount.session import Wishes
from sheepfs.mount.worker_choice import FRONT, Server, choose
from sheepfs.mount.worker_metrics import merge
from sheepfs.runtime.journal import Journal

DISK, OTHER = 7, 8


def chosen(*, front=None, second=None, siblings=(), direct=True, writable=True, qemu=False):
    """Worker 1 is idle, and so gets every disk that is free to go anywhere."""
    servers = [Server(FRONT, **front or {}), Server(1, True), Server(2, True, {9}, **second or {})]
    return choose(servers, DISK, siblings, is_direct=direct, is_writable=writable, is_qemu=qemu)


def test_only_direct_opens_begin_in_a_worker():
    assert chosen() == chosen(writable=False) == 1
    assert chosen(direct=False) == chosen(direct=False, qemu=True) == FRONT


def test_a_disk_that_is_written_stays_where_it_is_except_for_plain_readers():
    written = {"written": {DISK}}
    assert chosen(front=written) == FRONT
    assert chosen(front=written, second={**written, "held": {DISK}}) == 2
    assert chosen(second=written) == chosen(second=written, direct=False) == 2
    assert chosen(second=written, direct=False, writable=False) == FRONT
    assert chosen(second=written, direct=False, writable=False, qemu=True) == 2


def test_the_disks_of_a_vm_stay_together():
    has_other = {"callers": {OTHER}}
    assert chosen(second=has_other) == 1
    assert chosen(second=has_other, qemu=True, direct=False, writable=False) == 2
    assert chosen(front=has_other, second={"expected": {DISK}}, qemu=True) == FRONT
    assert chosen(front={"written": {OTHER}}, siblings={OTHER}, qemu=True) == FRONT


def test_a_disk_is_written_until_its_holder_has_released_it():
    server = Server(1)
    server.note(
        {"files": {"1": [5, False, 0]}, "holds": {"5": ["free", {}], "6": ["releasing", {}]}}
    )
    assert (server.open, server.written) == ({5}, {6})
    server.note({"holds": {"7": ["claiming", {}]}})
    assert (server.written, server.held) == ({6, 7}, {6})


async def test_no_thread_gets_estale_twice_even_from_two_processes():
    journal = Journal()
    Redirects(None, None, journal).note_stale(1)
    assert not await Redirects(None, None, journal).begin(1, DISK, 0)
    assert not journal.document.get("redirects")


@pytest.mark.parametrize(
    ("label", "is_confined"), [("libvirt-1 (enforce)\n", True), ("unconfined\n", False)]
)
def test_apparmor_keeps_a_program_in_the_front(tmp_path, label, is_confined):
    (tmp_path / "attr").mkdir()
    (tmp_path / "attr/current").write_text(label)
    assert _is_confined(tmp_path) == is_confined


def test_a_worker_is_known_by_its_path():
    worker = worker_paths.path("/mnt/vdis", 12)
    assert (worker_paths.front_of(worker), worker_paths.number_of(worker)) == ("/mnt/vdis", 12)
    assert worker_paths.front_of(f"host:1:{worker}") == "host:1:/mnt/vdis"
    assert (worker_paths.front_of("/mnt/1"), worker_paths.number_of("/mnt/1")) == ("/mnt/1", 0)
    assert not worker_paths.number_of("/srv/k8s.workers/1")


@pytest.mark.parametrize("options", ["--workers=-1", "--workers=33", "-o workers=2,ro"])
def test_wrong_options_are_refused(options):
    with pytest.raises(SystemExit):
        parse([*options.split(), "/mnt"])


def test_a_worker_takes_no_code_from_its_working_directory(tmp_path):
    (tmp_path / "sheepfs").mkdir()
    (tmp_path / "sheepfs/__init__.py").write_text("raise SystemExit(1)")
    subprocess.run([*PROGRAM, "--version"], cwd=tmp_path, check=True)


async def test_a_front_whose_vms_are_all_in_workers_is_not_left_without_etcd(tmp_path):
    wishes, connected, decided = Wishes(are_workers_in_use=lambda: True), trio.Event(), trio.Event()
    connected.set()

    async def probe():
        decided.set()
        raise UnreachableError("etcd is away")

    async def leave(journal):
        await _leave_when_safe(handover, journal, wishes)
        decided.set()

    handover = Handover(probe)
    with (tmp_path / "journal").open("w") as file:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                _watch_signals, parse(["/mnt"]), None, wishes, connected, None, handover
            )
            nursery.start_soon(leave, SimpleNamespace(file=file.fileno()))
            await wait_all_tasks_blocked()
            signal.raise_signal(signal.SIGUSR1)
            await decided.wait()
            nursery.cancel_scope.cancel()
    assert not wishes.leave.is_set()


def test_merged_metrics_name_each_metric_once():
    head = "# HELP m Help.\n# TYPE m gauge\n"
    merged = merge(f"{head}m 1\n", {1: f'{head}m 2\nm{{vdi="a}} b"}} 3\n', 2: ""})
    assert merged.startswith(f'{head}m 1\nm{{worker="1"}} 2\nm{{vdi="a}} b",worker="1"}} 3\n')
    assert merged.endswith('_up{worker="1"} 1\nsheepfs_mount_worker_up{worker="2"} 0\n')

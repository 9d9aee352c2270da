"""A mount with `--workers`, a real node, and QEMU."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from e2e.guest import BOARD, EMULATOR
from e2e.mounted_cluster import QuickCluster, missing_for_mount, run, running
from e2e.soak import in_soak, slow
from fakes.waiting import DEADLINE_S, becomes_readable
from sheepctl.quickstart.local_cluster import direct_opener, is_mounted, unmount_lazily
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.base.mounts import check_mount
from sheepfs.admin.hypervisor import guests, local_vms
from sheepfs.admin.transfer.source_locks import SourceLocks
from sheepfs.core.errors import StillHeldError, UsageError
from sheepfs.mount import keeper, worker_paths
from sheepfs.mount.mountpoint import connection_at
from sheephost.machine.machine import Machine
from sheephost.system.departure import programs_with_disks

NO_LOCK = "Is another process using the image"


class Vm:
    """A qemu-io that stays, and has written to its disk."""

    def __init__(self, *arguments):
        self.process = subprocess.Popen(
            ["qemu-io", *map(str, arguments)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0,
        )  # fmt: skip
        self.pattern = 0
        self._until_prompt()

    def _until_prompt(self):
        said = b""
        while not said.endswith(b"qemu-io> "):
            assert becomes_readable(self.process.stdout), said
            more = self.process.stdout.read(4096)
            assert more, said
            said += more
        return said.decode().removesuffix("qemu-io> ")

    def do(self, command):
        self.process.stdin.write(f"{command}\n".encode())
        assert not self._until_prompt()

    def commit(self):
        self.do(f"read -q -P {self.pattern} 0 4k")
        self.pattern = self.pattern % 255 + 1
        self.do(f"write -q -P {self.pattern} 0 4k")
        self.do("flush")

    def end(self):
        self.process.communicate(timeout=DEADLINE_S)


class Site:
    def __init__(self, mounted, monkeypatch):
        self.mounted, self.cluster, self.path = mounted, mounted.cluster, mounted.path
        self.folder = Path(worker_paths.folder(str(self.path)))
        self.vms = []
        self._monkeypatch = monkeypatch

    def disk(self, name):
        return self.mounted.create(name, "8M", copies=1)

    def vm(self, disk, cache="none", *options):
        self.vms.append(vm := Vm("-t", cache, *(options or ("-f", "raw")), disk))
        vm.commit()
        return vm

    def worker_of(self, name):
        return worker_paths.number_of(self.mounted.holder(name).split(":", 2)[2])

    def process_of(self, number):
        with keeper.journal_of(connection_at(f"{self.folder}/{number}") or "") as journal:
            return 0 if journal is None else keeper.server(journal)

    def processes(self):
        """Return those of the workers and of their keepers, which all have the front's variable."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"MOUNT_UNDER_TEST={self.path}\0" in (process / "environ").read_text("latin-1"):
                    found.append(int(process.name))
        return found

    def replace(self, workers):
        self._monkeypatch.setenv("SHEEPFS_MOUNT_OPTIONS", f"--workers={workers}")
        self.cluster.replace_mount(self.path)

    def wait_gone(self):
        wait_for(lambda: not self.processes(), DEADLINE_S, "all processes to end")
        assert str(self.path) not in Path("/proc/self/mountinfo").read_text()
        assert not self.folder.exists()

    def clean_up(self):
        for vm in self.vms:
            vm.process.kill()
        for process in self.processes():
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        for worker in self.folder.glob("*"):
            unmount_lazily(worker)
        for vm in self.vms:
            with vm.process:
                pass


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    if os.geteuid() or missing_for_mount() or not all(map(shutil.which, ("qemu-io", EMULATOR))):
        pytest.skip("needs root, etcd, /dev/fuse and QEMU")
    count, log = getattr(request, "param", 2), tmp_path / "mounts.log"
    monkeypatch.setenv("SHEEPFS_MOUNT_OPTIONS", f"--workers={count} --log-file={log}")
    cluster, path = QuickCluster(tmp_path / "data", node_count=1), tmp_path / "mnt"
    start_mount = cluster.start_mount

    def start_marked(at):
        with monkeypatch.context() as marked:
            marked.setenv("MOUNT_UNDER_TEST", str(at))
            start_mount(at)

    monkeypatch.setattr(cluster, "start_mount", start_marked)
    with running(cluster, path) as mounted:
        site = Site(mounted, monkeypatch)
        try:
            wait_for(lambda: log.read_text().count("event=mounted") > count, DEADLINE_S, "workers")
            yield site
        finally:
            site.clean_up()
            print(log.read_text())


def machine(*drives):
    """Return the command of a paused QEMU. Unlike qemu-io, it allows no other writer."""
    line = [EMULATOR, *BOARD, "-S", "-nodefaults", "-display", "none", "-monitor", "stdio"]
    for disk, cache in drives:
        line += ["-drive", f"file={disk},format=raw,if=virtio,cache={cache}"]
    return line


def second_writer(disk, cache):
    done = subprocess.run(
        machine((disk, cache)), input="quit\n", capture_output=True, text=True, timeout=DEADLINE_S,
        check=False,
    )  # fmt: skip
    return done.stderr


@slow
@pytest.mark.parametrize("site", [1], indirect=True)
def test_a_vm_in_a_worker_excludes_other_writers_and_keeps_the_mount_from_stopping(site):
    disks = [site.disk(name) for name in "ab"]
    vms = [site.vm(disks[0]), site.vm(disks[1], "writeback")]
    assert [site.worker_of(name) for name in "ab"] == [1, 0]
    # Only a flush puts this new object into the map that the front reads.
    vms[0].do("write -q -P 7 4M 4k")
    run("sync", disks[0])
    with disks[0].open("rb") as file:
        assert os.pread(file.fileno(), 1, 4 << 20) == b"\7"
    for disk in disks:
        for cache in ("none", "writeback"):
            assert NO_LOCK in second_writer(disk, cache)

    vms.pop().end()
    front, log = site.cluster.mounts[site.path], site.path.parent / "mounts.log"
    front.signal(signal.SIGTERM)
    wait_for(lambda: "stays mounted: a.raw by qemu-io" in log.read_text(), DEADLINE_S, "a refusal")
    for vm in vms:
        vm.commit()
        vm.end()
    front.signal(signal.SIGTERM)
    site.wait_gone()


@in_soak
def test_tools_work_on_a_disk_that_a_worker_holds(site):
    disk, moved, copy = site.disk("a"), site.path / "moved.raw", site.path.parent / "copy"
    vm = site.vm(disk)
    run("truncate", "--size=16M", disk)
    run(sys.executable, "-c", f"import os; os.truncate('{disk}', 32 << 20)")
    wait_for(lambda: disk.stat().st_size == 32 << 20, DEADLINE_S, "the new size")
    site.cluster.sheepctl("snapshot", "create", "a@now")
    run("cp", disk, copy)
    run("cp", disk, clone := site.disk("clone"))
    for file in (copy, clone, site.path / "a@now.raw"):
        run("qemu-io", "-r", "-t", "none", "-f", "raw", "-c", "read -P 1 0 4k", file)

    run("mv", disk, moved)
    assert NO_LOCK in second_writer(moved, "none")
    vm.commit()
    run("rm", "-rf", site.folder / "1", check=False)
    assert moved.exists()
    run("rm", moved)
    vm.commit()

    # The workers have just seen these names with other disks.
    for _ in range(3):
        run("mv", clone, disk)
        run("qemu-io", "-t", "none", "-f", "raw", "-c", "read -P 1 0 4k", disk)
        run("mv", disk, clone)
        run("mv", site.disk("empty"), disk)
        run("qemu-io", "-t", "none", "-f", "raw", "-c", "read -P 0 0 4k", disk)
        run("rm", disk)


@in_soak
def test_the_disks_of_a_vm_are_snapshotted_at_one_instant(site):
    first, second = site.disk("first"), site.disk("second")
    line = machine((first, "none"), (second, "writeback"))
    site.vms.append(SimpleNamespace(process=subprocess.Popen(line, stdin=subprocess.PIPE)))
    wait_for(lambda: all(map(site.mounted.holder, ("first", "second"))), DEADLINE_S, "QEMU")
    assert site.worker_of("first") == site.worker_of("second") != 0
    for cache in ("none", "writeback"):
        assert NO_LOCK in run("qemu-io", "-f", "raw", "-t", cache, "-c", "q", first, check=False)
    site.cluster.sheepctl("snapshot", "create", "first", "second", "--tag", "both")

    # Under Proxmox VE, swtpm opens a disk of the VM before QEMU starts.
    (site.path / "images/100").mkdir(parents=True)
    site.vm(site.disk("images/100/tpm"), "writeback")
    site.vm(site.disk("images/100/system"))
    assert site.worker_of("images/100/system") == 0


@in_soak
def test_a_vm_in_a_worker_is_found(site):
    disk = site.disk("a")
    site.vm(f"driver=file,locking=off,filename={disk}", "none", "--image-opts")
    assert site.worker_of("a") == 1
    programs = programs_with_disks(Machine())
    assert programs.count(f"a.raw by qemu-io ({site.vms[0].process.pid})") == 1
    with pytest.raises(UsageError, match="is a worker"):
        check_mount(site.folder / "1")

    info = SimpleNamespace(id=disk.stat().st_ino, name="b.raw", held_by=site.mounted.holder("a"))
    xml = f"<all><domain><devices><disk><source file='{disk}'/></disk></devices></domain></all>"
    assert [*guests._match(ElementTree.fromstring(xml), [], [info]).values()] == [[info]]
    assert local_vms.ImageFiles([info]).disk_at(str(disk)) is info
    renamed = disk.rename(site.path / "b.raw")
    with ExitStack() as files, pytest.raises(StillHeldError):
        SourceLocks(files).lock(files.enter_context(renamed.open("rb")).fileno())

    port = site.cluster.ports[f"{site.cluster.mounts[site.path].name}-metrics"]
    with direct_opener().open(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_S) as answer:
        metrics = answer.read().decode()
    assert 'sheepfs_mount_vdis_held{worker="1"} 1\n' in metrics
    assert 'sheepfs_mount_worker_up{worker="2"} 1\n' in metrics
    assert metrics.count("# TYPE sheepfs_vdi_stalled ") == 1


@in_soak
def test_vms_outlive_every_process_and_a_change_of_the_number(site):
    first, second = site.vm(site.disk("a")), site.vm(site.disk("b"))

    def after_new_workers(action):
        former = {0, site.process_of(1), site.process_of(2)}
        action()
        while former & {site.process_of(1), site.process_of(2)}:
            first.commit()
            second.commit()
        first.commit()
        second.commit()

    after_new_workers(lambda: [os.kill(site.process_of(n), signal.SIGKILL) for n in (1, 2)])
    site.cluster.mounts[site.path].kill()
    first.commit()
    after_new_workers(lambda: site.cluster.mount(site.path))

    after_new_workers(lambda: site.replace(workers=1))
    third = site.vm(site.disk("c"))
    assert [site.worker_of(name) for name in "abc"] == [1, 2, 1]
    second.end()
    wait_for(lambda: not is_mounted(site.folder / "2"), DEADLINE_S, "the surplus worker to end")

    site.replace(workers=0)
    first.do("reopen -r")
    first.do("reopen -w")
    first.commit()
    third.end()
    run("umount", site.path)
    wait_for(lambda: site.cluster.mounts[site.path].pid is None, DEADLINE_S, "the front to end")
    first.commit()
    first.end()
    site.wait_gone()


@in_soak
def test_a_worker_that_vanishes_returns_and_sigquit_ends_all(site):
    former = site.process_of(1)
    run("umount", site.folder / "1")
    wait_for(lambda: site.process_of(1) not in (0, former), DEADLINE_S, "the worker to return")
    site.vm(site.disk("a"))
    site.cluster.mounts[site.path].signal(signal.SIGQUIT)
    site.wait_gone()
    assert site.mounted.holder("a") is None


@in_soak
@pytest.mark.parametrize("site", [1], indirect=True)
def test_a_deleted_snapshot_stays_while_qemu_has_it_as_a_backing_file(site, tmp_path):
    sheepctl, disk = site.cluster.sheepctl, site.disk("a")
    run("qemu-io", "-f", "raw", "-c", "write -P 7 4M 4M", disk)
    sheepctl("snapshot", "create", "a@night")
    run("qemu-io", "-f", "raw", "-c", "write -P 8 4M 4M", disk)
    base, overlay = site.path / "a@night.raw", tmp_path / "overlay.qcow2"
    wait_for(base.exists, DEADLINE_S, "the snapshot's file")
    run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", base, overlay)
    vm = site.vm(overlay, "none", "-f", "qcow2")
    assert "in use" in sheepctl("snapshot", "delete", "a@night", "--now").stdout
    os.kill(site.process_of(1), signal.SIGKILL)
    vm.do("read -q -P 7 4M 4k")
    assert sheepctl("trash", "purge", "--all").stdout == "Nothing was purged\n"
    assert "in use" in sheepctl("trash", "list").stdout
    vm.do("read -q -P 7 6M 1M")
    vm.end()
    wait_for(lambda: "is gone" in sheepctl("trash", "purge", "--all").stdout, DEADLINE_S, "a purge")

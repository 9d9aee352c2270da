"""A throw-away Ceph for `tools/bench workloads --beside-ceph`: a monitor and three OSDs.

It runs from Debian's packages, which `tools/bench` unpacks into the cache. It needs no manager.

Always holds: every program gets this cluster's configuration file. So they use only loopback and
this cluster's directory, even on a host that belongs to another Ceph.
"""

from __future__ import annotations

import json
import os
import subprocess
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from uuid import uuid4

from benchmarks.fio_jobs import MIB
from benchmarks.other_version import REPOSITORY
from benchmarks.workloads import Testbed
from sheepctl.quickstart.processes import ManagedProcess, StartError

PACKAGES = REPOSITORY / ".cache/ceph"
LIBRARIES = PACKAGES / "usr/lib" / (sysconfig.get_config_var("MULTIARCH") or "")
POOL = "rbd"
SPARE_BYTES = 2 << 30
"""What an OSD needs besides the data."""
PATIENCE_S = 120.0
_ALWAYS_UNEQUAL = (
    'Ceph always reads over TCP. sheepfs reads the nodes\' files, except in the "not local" jobs.',
    "Each OSD has a preallocated file, not the raw drive that Ceph is designed for.",
    "Ceph is Debian's release, which may be old. It runs without a manager, authentication,"
    " encryption and debug logs, and is otherwise hardly tuned.",
    "All programs share this machine's processors and one drive. An OSD can use many cores,"
    " and a node of sheepfs about one, so few cores favour sheepfs.",
)
UNEQUAL = (
    "fio calls Ceph's librbd directly, but reaches sheepfs through FUSE.",
    "Processor time leaves out fio, and so Ceph's client. It includes the mount of sheepfs.",
    "sheepfs may acknowledge any write from its cache. librbd's cache is on only for"
    ' "16 writes, then fsync", because it would absorb much of a short run without flushes.',
    *_ALWAYS_UNEQUAL,
)
_THROUGH_QEMU = (
    "QEMU reaches Ceph through its rbd driver, and sheepfs through FUSE.",
    "Only sheepfs encrypts between hosts. By default, Ceph does not.",
    "Processor time leaves out QEMU, and so Ceph's client. It includes the mount of sheepfs.",
    "sheepfs may acknowledge any write from its cache, while cache=none turns librbd's cache off."
    " Each run includes a final flush.",
)
UNEQUAL_WITHOUT_CAPS = (*_THROUGH_QEMU, *_ALWAYS_UNEQUAL)
UNEQUAL_WITH_CAPS = (
    *_THROUGH_QEMU,
    "QEMU is not capped, so neither is Ceph's client. The mount of sheepfs is.",
    *_ALWAYS_UNEQUAL,
)
UNEQUAL_IN_QEMU = (
    *_THROUGH_QEMU,
    "An OSD's cache has about the size of a node's page cache. Its other memory is not limited.",
    *_ALWAYS_UNEQUAL,
)
_QUIET = "ms osd optracker bluestore bluefs bdev rocksdb auth monc objecter rados rbd"
_CONFIGURATION = """\
[global]
fsid = {fsid}
mon_host = {monitor}
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
ms_bind_msgr1 = false
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
keyring = {directory}/keyring
run_dir = {directory}/run
crash_dir = {directory}/run
admin_socket = ""
log_file = ""
mon_cluster_log_to_file = false
mon_data = {directory}/mon
osd_data = {directory}/osd$id
plugin_dir = {libraries}/ceph
erasure_code_dir = {libraries}/ceph/erasure-code
osd_class_dir = {libraries}/rados-classes
osd_pool_default_size = 3
osd_pool_default_pg_autoscale_mode = off
# The copies go to different OSDs, since there is only one host.
osd_crush_chooseleaf_type = 0
{memory}
bluestore_block_size = {osd_bytes}
bluestore_block_preallocate_file = true
# A virtual drive calls itself rotational.
bluestore_debug_enforce_settings = ssd
{quiet}
[osd]
# `ceph tell` needs it. It is relative to run_dir, where the OSD starts, to keep its name short.
admin_socket = $name.asok
"""


def is_unpacked() -> bool:
    """Return whether Ceph's programs are in the cache."""
    return (PACKAGES / "usr/bin/ceph-osd").exists()


class Ceph(Testbed):
    """Its disks are RBD images. A sparse file stands for each, with the same name and size.

    Args:
        data_bytes: how much one copy of all disks may take.
        cache_bytes: of each OSD. Without it, an OSD sizes its cache to take 2 GiB in all.
        caches_data: False keeps only metadata in that cache.
    """

    runs_python = False

    def __init__(
        self,
        directory: Path,
        size_bytes: int,
        spread_bytes: int,
        osds: int,
        data_bytes: int,
        cache_bytes: int | None = None,
        caches_data: bool = True,
    ) -> None:
        super().__init__(directory, size_bytes, spread_bytes, node_count=osds)
        self._osd_bytes = (data_bytes + SPARE_BYTES) // MIB * MIB
        self._memory_settings = (
            f"bluestore_cache_autotune = false\nbluestore_cache_size = {cache_bytes}"
            if cache_bytes
            else f"osd_memory_target = {2 << 30}"
        )
        if not caches_data:
            self._memory_settings += "\nbluestore_default_buffered_read = false"
        self._file = self.directory / "ceph.conf"
        self.fio_env = {"CEPH_CONF": str(self._file), "CEPH_ARGS": ""}
        self.env = self.fio_env | {
            "LD_LIBRARY_PATH": f"{LIBRARIES}:{LIBRARIES}/ceph:{PACKAGES}/lib/{LIBRARIES.name}",
            "PYTHONPATH": str(PACKAGES / "usr/lib/python3/dist-packages"),
        }
        self._monitor = self._daemon("mon", "a")
        self.nodes = {number: self._daemon("osd", str(number)) for number in range(osds)}

    def _daemon(self, kind: str, name: str) -> ManagedProcess:
        line = [str(PACKAGES / f"usr/bin/ceph-{kind}"), "--foreground", "--id", name]
        return ManagedProcess(f"{kind}.{name}", self.run, line, self.env)

    def _call(self, program: str, *arguments: str) -> str:
        done = subprocess.run(
            [PACKAGES / "usr/bin" / program, *arguments],
            env=os.environ | self.env,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        if done.returncode:
            raise StartError(f"{program} {' '.join(arguments)}: {done.stderr.strip()}")
        return done.stdout

    def version(self) -> str:
        """Return the number of Ceph's release."""
        return self._call("ceph-osd", "--version").split()[2]

    def start(self) -> None:
        for folder in self.run, self.near, self.far:
            folder.mkdir(parents=True)
        self._start_monitor()
        for number, osd in self.nodes.items():
            (self.directory / f"osd{number}").mkdir()
            self._call("ceph", "osd", "new", uuid := str(uuid4()), str(number))
            self._call("ceph-osd", "--id", str(number), "--mkfs", "--osd-uuid", uuid)
            osd.start()
        for flag in "noscrub", "nodeep-scrub":
            self._call("ceph", "osd", "set", flag)
        # Only then create the pool, so that no group starts with fewer than three copies.
        osd.wait_ready(self._are_all_up, PATIENCE_S)
        self._call("ceph", "osd", "pool", "create", POOL, "32")
        self._call("rbd", "pool", "init", POOL)

    def _start_monitor(self) -> None:
        self.ports["mon"] = self._free_port(None)
        fsid, monitor = str(uuid4()), f"[v2:{self.address('mon')}]"
        settings = _CONFIGURATION.format(
            fsid=fsid,
            monitor=monitor,
            directory=self.directory,
            libraries=LIBRARIES,
            quiet="\n".join(f"debug_{part} = 0/0" for part in _QUIET.split()),
            osd_bytes=self._osd_bytes,
            memory=self._memory_settings,
        )
        self._file.write_text(settings)
        first_map = str(self.directory / "monmap")
        self._call("monmaptool", "--create", "--fsid", fsid, "--addv", "a", monitor, first_map)
        self._call("ceph-mon", "--id", "a", "--mkfs", "--monmap", first_map)
        self._monitor.start()
        self._monitor.wait_ready(lambda: self.is_listening("mon"), PATIENCE_S)

    def _are_all_up(self) -> bool:
        status = json.loads(self._call("ceph", "osd", "stat", "--format=json"))
        return bool(status["num_up_osds"] == len(self.nodes))

    def processes(self) -> list[ManagedProcess]:
        return [self._monitor, *self.nodes.values()]

    def serving(self, disk: Path) -> list[ManagedProcess]:
        return list(self.nodes.values())

    def fio_engine(self, needs_cache: bool) -> list[str]:
        return ["--ioengine=rbd", f"--pool={POOL}", f"--direct={int(not needs_cache)}"]

    def fio_disk(self, path: Path) -> str:
        return f"--rbdname={path.name}"

    def blockdev(self, path: Path) -> str:
        settings = str(self._file).replace(",", ",,")
        return f"driver=rbd,pool={POOL},image={path.name},conf={settings}"

    def make(self, path: Path, size_bytes: int) -> Path:
        self._call("rbd", "create", path.name, f"--size={size_bytes}B")
        return super().make(path, size_bytes)

    def attach(self, path: Path) -> None:
        """Do nothing: each fio opens the image for itself."""

    def flush(self, path: Path, *, empties: bool) -> None:
        """Remove an image that is used up. fio has flushed it when it closed it."""
        if empties:
            self._call("rbd", "remove", "--no-progress", path.name)

    def remote(self) -> Path:
        return self.full()

    def snapshot(self, path: Path) -> None:
        self._call("rbd", "snap", "create", f"{path.name}@t{next(self._numbers)}")

    def clone(self, template: Path, paths: Sequence[Path]) -> None:
        snapshot = f"{template.name}@base"
        self._call("rbd", "snap", "create", snapshot)
        self._call("rbd", "snap", "protect", snapshot)
        for path in paths:
            self._call("rbd", "clone", snapshot, path.name)
            super().make(path, template.stat().st_size)

    def evict_data(self) -> None:
        """Do nothing: without `caches_data`, every read needs the drive."""

    def evict(self) -> None:
        """Drop BlueStore's own cache; its data is never in the page cache."""
        self._call("ceph", "tell", "osd.*", "cache", "drop")

"""A container fills memory with dirty pages, which only this host's mount and daemon can clean.

It deadlocks the kernel on purpose, so it runs only in the guest of `test_debian_kernel.py`.
"""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from e2e.lone_node import LoneNode
from sheepfs.runtime.service import is_io_flusher

SERIAL = "writeback-test"
"""Of the guest's drive."""
UNITS = Path(__file__).parents[2] / "systemd"
CGROUPS, DRIVE, MOUNT, VOLUME = map(Path, ("/sys/fs/cgroup", "/drive", "/vdis", "/volume"))
ROOM_MIB, WRITTEN_MIB = 48, 96
PATIENCE_S = 60
"""On the guest's clock, which counts instructions."""
USER = 999
FREE_MIB = 320
LEAK = """
import mmap, pathlib, time
pathlib.Path("/proc/self/oom_score_adj").write_text("1000")
kept = []
while True:
    kept.append(mmap.mmap(-1, 8 << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
    time.sleep(0.01)
"""


def shell(line):
    return subprocess.check_output(line, shell=True, text=True).strip()


def setting(unit, name):
    text = (UNITS / f"sheepfs-{unit}@.service").read_text()
    return " ".join(re.findall(f"^{name}=(.*)", text, re.MULTILINE))


def capabilities(unit, name):
    return ",+".join(["-all", *setting(unit, name).lower().replace("cap_", "").split()])


class AsInUnits(LoneNode):
    """The mount and the daemon have the privileges that their units give them."""

    has_capability = True

    def enter(self, name):
        if name == "mount":
            return ["setpriv", "--bounding-set", capabilities("mount", "CapabilityBoundingSet")]
        if name != "node1":
            return []
        ambient = capabilities("storaged", "AmbientCapabilities") if self.has_capability else "-all"
        return [
            *("setpriv", f"--reuid={USER}", "--inh-caps", ambient, "--ambient-caps", ambient),
            *("--bounding-set", capabilities("storaged", "CapabilityBoundingSet")),
        ]


class Host:
    def __init__(self):
        assert Path("/sys/block/vda/serial").read_text() == SERIAL, "not in the guest"
        shell(f"mkdir {DRIVE} {VOLUME} && /bin/mkfs.ext4 -q /dev/vda && mount /dev/vda {DRIVE}")
        Path("/tmp/data").write_bytes(os.urandom(1 << 20) * WRITTEN_MIB)
        self.cluster = cluster = AsInUnits(DRIVE, 1)
        cluster.node_directory(1).mkdir()
        os.chown(cluster.node_directory(1), USER, USER)
        cluster.start()
        cluster.sheepctl("vdi", "create", "volume", "2G", "--copies", "1")
        cluster.mount(MOUNT)
        shell(f"/bin/losetup /dev/loop0 {MOUNT}/volume.raw")
        shell("/bin/mkfs.ext4 -q -Enodiscard,lazy_journal_init /dev/loop0")
        shell(f"mount -o noinit_itable /dev/loop0 {VOLUME}")
        assert all(map(is_io_flusher, self.threads("mount") + self.threads("storaged")))
        for thread in self.threads("storaged"):
            assert re.search(r"CapPrm:\s0+\n", (thread / "status").read_text())

    @property
    def processes(self):
        return {"mount": self.cluster.mounts[MOUNT], "storaged": self.cluster.nodes[1]}

    def threads(self, unit):
        return list(Path(f"/proc/{self.processes[unit].pid}/task").glob("*"))

    def remove_capability(self):
        """Restart the daemon without its capability."""
        self.cluster.nodes[1].stop()
        self.cluster.has_capability = False
        self.cluster.start()
        assert not any(map(is_io_flusher, self.threads("storaged")))
        shell(f"touch {VOLUME}/back && sync")

    def move_to(self, cgroup):
        for unit, process in self.processes.items():
            Path(f"/proc/{process.pid}/oom_score_adj").write_text(setting(unit, "OOMScoreAdjust"))
            (cgroup / "cgroup.procs").write_text(str(process.pid))

    def write(self, title, cgroup, *, direct=True):
        """Return how a writer ends. The loop devices of Proxmox's containers are not `direct`."""
        shell(f"/bin/losetup --direct-io={'on' if direct else 'off'} /dev/loop0")
        line = (
            f"echo $$ >{cgroup}/cgroup.procs; echo 1000 >/proc/self/oom_score_adj;"
            f"set -e; dd if=/tmp/data of={VOLUME}/$$ bs=1M status=none; sync {VOLUME}/$$"
        )
        start = time.monotonic()
        outcome = outcome_of(subprocess.Popen(line, shell=True))
        took_s, has = time.monotonic() - start, "with" if self.cluster.has_capability else "without"
        print(f"RESULT {title}, {has} the capability: {outcome} after {took_s:.1f} s")
        if outcome != "written":
            print(self.waits(), *(each.last_words(8) for each in self.processes.values()))
        return outcome

    def waits(self):
        """Return the kernel stacks of the threads that wait uninterruptibly."""
        stacks = ""
        for unit in self.processes:
            for thread in self.threads(unit):
                with suppress(OSError):
                    if "State:\tD" in (thread / "status").read_text():
                        stacks += f"{unit}:\n{(thread / 'stack').read_text()}"
        return stacks


def outcome_of(writer):
    """A deadlock: the loop device completes no write in the second half of `PATIENCE_S`."""
    completed = set()
    for _ in range(2):
        with suppress(subprocess.TimeoutExpired):
            return {0: "written", 137: "killed"}.get(writer.wait(PATIENCE_S / 2), "failed")
        completed.add(Path("/sys/block/loop0/stat").read_text().split()[4])
    return "deadlock" if len(completed) == 1 else "still writing"


def limited(name, file):
    (CGROUPS / name).mkdir()
    (CGROUPS / name / file).write_text(f"{ROOM_MIB}M")
    return CGROUPS / name


def cgroup_v1(host):
    """Here dirty pages may fill a limit, and whoever needs memory under it waits for them."""
    shell(f"mount -t cgroup -o memory none {CGROUPS} && mkdir {CGROUPS}/system")
    host.move_to(CGROUPS / "system")
    assert host.write("a pod with a limit", limited("first", "memory.limit_in_bytes")) == "written"
    host.remove_capability()
    assert host.write("a pod with a limit", limited("second", "memory.limit_in_bytes")) == "written"
    host.move_to(shared := limited("shared", "memory.limit_in_bytes"))
    assert host.write("one limit for all", shared) == "deadlock"
    assert "try_to_free_mem_cgroup_pages" in host.waits()


def cgroup_v2(host):
    """As on a host of Proxmox VE."""
    shell(f"mount -t cgroup2 none {CGROUPS} && mkdir {CGROUPS}/system")
    (CGROUPS / "cgroup.subtree_control").write_text("+memory +io")
    container = limited("container", "memory.max")
    host.move_to(CGROUPS / "system")
    assert host.write("a container with a limit", container, direct=False) == "written"
    run_out_of_memory(host)


def run_out_of_memory(host):
    """A pod without a limit leaks all memory of the host, while another one writes."""
    shell(f"mkdir {CGROUPS}/unlimited; sync; echo 3 >/proc/sys/vm/drop_caches")
    free_mib = int(shell("grep MemFree /proc/meminfo").split()[1]) // 1024
    # Huge pages take most of it, since the emulator need not clear them.
    shell(f"echo {(free_mib - FREE_MIB) // 2} >/proc/sys/vm/nr_hugepages")
    leak = subprocess.Popen([sys.executable, "-IS", "-c", LEAK])
    assert host.write("a host out of memory", CGROUPS / "unlimited") == "written"
    assert leak.wait(PATIENCE_S) == -signal.SIGKILL
    assert shell("grep oom_kill /proc/vmstat") == "oom_kill 1"

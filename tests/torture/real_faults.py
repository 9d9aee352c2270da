"""The faults. Each ends with all processes running; its docstring is its line in `--help`.

No VM may see an error or lose an acknowledged write, unless the fault is marked with *.
Times are chosen on both sides of the leases: 5 s for a node, 10 s for a mount.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from signal import SIGCONT, SIGSTOP

from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from torture.direct_file import BLOCK
from torture.testbed import Testbed
from torture.trial import Trial

Fault = Callable[[Trial], None]
FAULTS: dict[str, Fault] = {}


def _fault(function: Fault) -> Fault:
    FAULTS[function.__name__] = function
    return function


@contextmanager
def _down(trial: Trial, how: Callable[..., None], *names: str) -> Iterator[None]:
    trial.do(how, *names)
    yield
    trial.do(Testbed.start, *names)


@contextmanager
def _paused(trial: Trial, name: str) -> Iterator[None]:
    trial.do(Testbed.send, SIGSTOP, name)
    yield
    trial.do(Testbed.send, SIGCONT, name)


@contextmanager
def _cut(trial: Trial, *names: str, how: str = "isolate") -> Iterator[None]:
    trial.do(Testbed.network, how, *(trial.layout.host_of(name).name for name in names))
    yield
    trial.do(Testbed.network, "heal")


def _busy_mount(trial: Trial) -> str:
    return trial.mount_of(trial.rng.choice(trial.vms))


def _is_held(trial: Trial, disk: str) -> bool:
    info = json.loads(trial.remote(Testbed.sheepctl, "vdi", "info", disk, "--json"))
    return info["held_by"] is not None


@_fault
def kill_node(trial: Trial) -> None:
    """a daemon is killed"""
    with _down(trial, Testbed.kill, trial.rng.choice(trial.layout.nodes)):
        trial.wait(0, 2, 10)


def read_without_node(trial: Trial) -> None:
    """Begin a run with packing: other faults lead to degraded reads only by chance."""
    with _down(trial, Testbed.kill, trial.rng.choice(trial.layout.nodes)):
        for vm in trial.vms:
            with vm.pinned:
                vm.verify()


@_fault
def restart_nodes(trial: Trial) -> None:
    """one, two or all daemons are stopped cleanly"""
    nodes = trial.layout.nodes
    with _down(trial, Testbed.stop, *trial.rng.sample(nodes, trial.rng.choice([1, 2, len(nodes)]))):
        trial.wait(0, 4)


@_fault
def pause_node(trial: Trial) -> None:
    """a daemon hangs"""
    with _paused(trial, trial.rng.choice(trial.layout.nodes)):
        trial.wait(4, 12)


@_fault
def lose_leader(trial: Trial) -> None:
    """the leading daemon hangs, and all disks must flush without it"""
    _flush_without(trial, leader=True)


@_fault
def lose_follower(trial: Trial) -> None:
    """the same for another daemon"""
    _flush_without(trial, leader=False)


def _flush_without(trial: Trial, *, leader: bool) -> None:
    nodes = json.loads(trial.remote(Testbed.sheepctl, "cluster", "status", "--json"))["nodes"]
    # For a moment after a fault, nobody may lead.
    node = trial.rng.choice([node for node in nodes if bool(node["leader"]) == leader] or nodes)
    with _paused(trial, trial.remote(Testbed.node_at, node["address"])):
        trial.flush_all()
        trial.wait(4)


@_fault
def power_cut_node(trial: Trial) -> None:
    """a node loses power, sometimes again while it recovers"""
    node = trial.rng.choice(trial.layout.nodes)
    for _ in range(trial.rng.randint(1, 2)):
        with _down(trial, Testbed.cut_power, node):
            trial.wait(0, 3)
        trial.wait(3)


@_fault
def kill_mount(trial: Trial) -> None:
    """a mount's process is killed, up to three times in a row"""
    mount = _busy_mount(trial)
    for _ in range(trial.rng.randint(1, 3)):
        trial.do(Testbed.kill, mount)
        trial.do(Testbed.start, mount)
        trial.wait(1.5, 3)


@_fault
def late_mount(trial: Trial) -> None:
    """a mount's process is killed, and restarts 15 to 30 s later"""
    with _down(trial, Testbed.kill, _busy_mount(trial)):
        trial.wait(30)


@_fault
def replace_mount(trial: Trial) -> None:
    """a mount's process is replaced, as in an upgrade"""
    trial.do(Testbed.replace_mount, _busy_mount(trial))


@_fault
def pause_mount(trial: Trial) -> None:
    """a mount's process hangs"""
    with _paused(trial, _busy_mount(trial)):
        trial.wait(3, 20)


@_fault
def kill_stalled_mount(trial: Trial) -> None:
    """a mount's process is killed while its writes wait for a daemon"""
    with _paused(trial, trial.rng.choice(trial.layout.nodes)):
        trial.wait(1)
        kill_mount(trial)


@_fault
def kill_streaming_mount(trial: Trial) -> None:
    """a mount's process is killed as bursts of large reads and writes begin"""
    mount = _busy_mount(trial)
    for _ in range(3):
        with trial.streaming(mount) as commit:
            trial.pause(trial.rng.uniform(0, 0.02))
            _kill_and_start(trial, mount)
            trial.expect_progress(commit, "after a kill of their mount")


@_fault
def hang_local_drive(trial: Trial) -> None:
    """a drive hangs under large requests, and its host's mount is killed and replaced"""
    mount = _busy_mount(trial)
    node = trial.rng.choice([*trial.layout.host_of(mount).nodes] or trial.layout.nodes)
    restarts = [_kill_and_start, _replace]
    with trial.streaming(mount) as commit:
        trial.wait(1)
        trial.do(Testbed.hang_drive, node)
        trial.wait(0.2, 2, 10)
        for restart in trial.rng.sample(restarts, len(restarts)):
            restart(trial, mount)
            trial.expect_progress(commit, "after a restart of their mount beside a hung drive")
        trial.do(Testbed.resume_drive, node)


def _kill_and_start(trial: Trial, mount: str) -> None:
    trial.do(Testbed.kill_running, mount)
    trial.do(Testbed.start, mount)


def _replace(trial: Trial, mount: str) -> None:
    trial.do(Testbed.replace_mount, mount)


@_fault
def kill_etcd(trial: Trial) -> None:
    """all members of etcd are killed"""
    with _down(trial, Testbed.kill, *trial.layout.etcd):
        trial.wait(1, 14)


@_fault
def kill_command(trial: Trial) -> None:
    """sheepctl is killed in a snapshot, clone or rollback"""
    trial.family.kill_command()


@_fault
def isolate_host(trial: Trial) -> None:
    """a host is cut off from all others"""
    with _cut(trial, trial.rng.choice(trial.layout.hosts).processes[0]):
        trial.wait(4, 16)


@_fault
def cut_link(trial: Trial) -> None:
    """packets between two hosts are dropped (one way or both) or refused"""
    layout = trial.layout
    one = trial.rng.choice([*layout.nodes, *layout.mounts])
    near = layout.host_of(one).processes
    other = trial.rng.choice([name for name in (*layout.nodes, *layout.etcd) if name not in near])
    how = trial.rng.choice(["cut", "cut_one_way", "refuse"])
    with _cut(trial, *trial.rng.sample([one, other], 2), how=how):
        trial.wait(4, 16)


@_fault
def second_writer(trial: Trial) -> None:
    """another mount tries to write to disks that are in use"""
    for vm in trial.vms:
        with vm.pinned:
            # A writer may take a disk by hand-over, or if the last fault has ended its lease.
            if vm.name != "handover" and _is_held(trial, vm.name):
                vm.start_twice()


@_fault
def take_over(trial: Trial) -> None:
    """* a disk is taken by force from a mount that runs, hangs or is cut off"""
    vm = trial.rng.choice(trial.vms)
    with vm.pinned:
        former = vm.io
        former.may_fail = True
        with ExitStack() as stack:
            if trouble := trial.rng.choice([None, _paused, _cut]):
                stack.enter_context(trouble(trial, trial.mount_of(vm)))
            trial.do(Testbed.sheepctl, "vdi", "unlock", vm.name, "--force")
            vm.boot(vm.other_host(), read_first=trial.rng.random() < 0.5)
        former.stop()
        vm.expect_fenced(former.file)
        vm.read_elsewhere()


@_fault
def outlast_lease(trial: Trial) -> None:
    """* a mount hangs beyond its lease, and another takes a disk without force"""
    vm = trial.rng.choice(trial.vms)
    with vm.pinned:
        former = vm.io
        former.may_fail = True
        with _paused(trial, trial.mount_of(vm)):
            wait_for(lambda: not _is_held(trial, vm.name), DEADLINE_S, "the lease to end")
            vm.boot(vm.other_host())
            vm.io.wide_flush(0)
            trial.wait(0, 0, 50)
        former.stop()
        vm.expect_fenced(former.file)
        vm.read_elsewhere()


@_fault
def power_cut_mount(trial: Trial) -> None:
    """* the host of a mount loses power"""
    with ExitStack() as stack:
        # The other hosts' VMs must see no error, so they must not move here.
        for vm in trial.vms:
            stack.enter_context(vm.pinned)
        mount = _busy_mount(trial)
        trial.allow_crashes([mount])
        with _down(trial, Testbed.cut_power, *trial.layout.host_of(mount).processes):
            trial.wait(0, 3)


@_fault
def power_cut_nodes(trial: Trial) -> None:
    """* all nodes lose power under running VMs, and return in any order"""
    trial.allow_crashes()
    trial.do(Testbed.cut_power, *trial.layout.nodes)
    nodes = trial.layout.nodes
    for node in trial.rng.sample(nodes, len(nodes)):
        trial.wait(0, 0, 18 / len(nodes))
        trial.do(Testbed.start, node)


@_fault
def power_cut_site(trial: Trial) -> None:
    """* all nodes, mounts and members of etcd lose power"""
    trial.allow_crashes()
    layout = trial.layout
    with _down(trial, Testbed.cut_power, *layout.etcd, *layout.nodes, *layout.mounts):
        trial.wait(0, 2)


@_fault
def power_cut_after_flush(trial: Trial) -> None:
    """* all nodes lose power right after a flush of 24 objects"""
    with ExitStack() as stack:
        # Any later flush would empty the devices' caches, and hide what this one left there.
        trial.family.rest()
        for guest in trial.guests:
            guest.stop()
        for vm in trial.vms:
            stack.enter_context(vm.pinned)
            stack.enter_context(vm.quiet())
            vm.io.flush()
        io, *neighbors = (vm.io for vm in trial.rng.sample(trial.vms, len(trial.vms)))
        # So would a commit of the file system's journal at its end. Hence the last round
        # allocates nothing, and a neighbor's small flush commits the journal earlier.
        took_s = 0.0
        for _ in range(3):
            for block in range(-16, 16, 2):
                io.wide_write(block)
            for neighbor in neighbors[:1]:
                neighbor.request("write", range(BLOCK))
            began = time.monotonic()
            with ThreadPoolExecutor(1) as pool:
                flush = pool.submit(io.flush)
                trial.wait(took_s / 2)
                for neighbor in neighbors[:1]:
                    neighbor.flush()
                flush.result()
            took_s = time.monotonic() - began
        power_cut_nodes(trial)


@_fault
def stale_node_first(trial: Trial) -> None:
    """* all daemons die; the first one back has an older copy of its directory"""
    stale, *others = trial.rng.sample(trial.layout.nodes, len(trial.layout.nodes))
    with _down(trial, trial.rng.choice([Testbed.stop, Testbed.kill]), stale):
        trial.do(Testbed.copy_directory, stale)
    trial.wait_healthy()
    trial.flush_all()
    trial.allow_crashes()
    trial.do(trial.rng.choice([Testbed.kill, Testbed.cut_power]), *trial.layout.nodes)
    trial.do(Testbed.restore_directory, stale)
    trial.do(Testbed.start, stale)
    trial.wait(12)
    trial.do(Testbed.start, *others)

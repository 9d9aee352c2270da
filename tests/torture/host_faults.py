"""The faults of a site's hosts. Each checks progress while its host is gone.

Progress means that every VM flushes, on another host if its own is gone, and that a new disk can
be written. As in `real_faults`, a docstring is a line in `--help`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from sheepctl.quickstart.processes import wait_for
from torture.cluster import NODE_PORTS
from torture.layout import Host
from torture.moving_vm import MovingVm
from torture.progress import MIB, BulkDisk, free_bytes
from torture.real_faults import Fault
from torture.testbed import Testbed
from torture.trial import HEAL_S, Trial

HOST_FAULTS: dict[str, Fault] = {}
SMALL_BYTES, SMALL_PIECE_BYTES = 4 * MIB, 32 << 10
"""What the new disk gets in most faults: little data, in enough objects to meet most groups."""


def _fault(function: Fault) -> Fault:
    HOST_FAULTS[function.__name__] = function
    return function


@contextmanager
def _pinned(trial: Trial) -> Iterator[None]:
    """Keep the VMs from moving, since they do not know which hosts are gone. Their I/O goes on."""
    with ExitStack() as stack:
        for vm in trial.vms:
            stack.enter_context(vm.pinned)
        yield


def _mounts(hosts: Sequence[Host]) -> list[str]:
    return [host.mount for host in hosts if host.mount]


def _vms_on(trial: Trial, hosts: Sequence[Host]) -> list[MovingVm]:
    return [vm for vm in trial.vms if trial.mount_of(vm) in _mounts(hosts)]


def _cut_power(trial: Trial, *hosts: Host) -> None:
    trial.allow_crashes(_mounts(hosts))
    trial.do(Testbed.switch_off, *(host.name for host in hosts))
    for vm in _vms_on(trial, hosts):
        vm.switch_off()


def _stop_vms(trial: Trial, hosts: Sequence[Host]) -> None:
    for vm in _vms_on(trial, hosts):
        if not vm.io.crashed:
            vm.io.stop()
            vm.io.flush()
            vm.switch_off()
    for guest in trial.guests:
        if guest.mount.name in _mounts(hosts):
            guest.stop()
    if trial.family.mount.name in _mounts(hosts):
        trial.family.rest()


def _shut_down(trial: Trial, *hosts: Host) -> None:
    _stop_vms(trial, hosts)
    trial.allow_crashes(_mounts(hosts))
    for host in hosts:
        trial.do(Testbed.shut_down, host.name)


def _boot(trial: Trial, *hosts: Host) -> None:
    trial.do(Testbed.boot, *(host.name for host in hosts))


def _check_progress(trial: Trial, gone: Host | None = None, size_bytes: int = 0) -> None:
    """Have the VMs work on all hosts but one, and write a new disk of this size or a small one."""
    mounts = [mount for mount in trial.mounts if not gone or mount.name != gone.mount]
    pieces = (size_bytes, MIB) if size_bytes else (SMALL_BYTES, SMALL_PIECE_BYTES)
    disk = BulkDisk(trial.recorder, *pieces)

    def work() -> None:
        for vm in trial.vms:
            if vm.io.crashed:
                vm.boot(trial.mounts.index(trial.rng.choice(mounts)))
            if trial.mounts[vm.host] in mounts:
                with vm.io.judging_errors():
                    vm.io.wide_flush(0)
        disk.write(trial.rng.choice(mounts))
        disk.verify(trial.rng.choice(mounts), trial.rng)

    trial.expect_progress(work, f"without {gone.name}" if gone else "with all hosts up")
    trial.do(Testbed.sheepctl_when_free, "vdi", "delete", disk.name, "--now")


def _set_recovery(trial: Trial, *options: str) -> None:
    trial.do(Testbed.sheepctl, "cluster", "recovery", *options)


@_fault
def power_cut_host(trial: Trial) -> None:
    """* a host loses power, and its VMs start on the others"""
    host = trial.rng.choice(trial.layout.hosts)
    with _pinned(trial):
        _cut_power(trial, host)
        _check_progress(trial, host)
        _boot(trial, host)


@_fault
def give_up_host(trial: Trial) -> None:
    """* the same until the host is given up; what fitted before must still fit"""
    layout = trial.layout
    host = trial.rng.choice(layout.storage_hosts)
    # With a host to spare, the rebuild rightly takes a part of the room.
    share = 0.25 if len(layout.storage_hosts) > layout.copies else 0.6
    size_bytes = int(free_bytes(trial.mounts[0]) * share)
    _set_recovery(trial, "--out-after=2s")
    with _pinned(trial):
        _cut_power(trial, host)
        wait_for(partial(trial.remote, Testbed.is_given_up, host.name), HEAL_S, "giving it up")
        trial.pause(10)  # For a rebuild to take room.
        _check_progress(trial, host, size_bytes)
        _set_recovery(trial, "--out-after=10m")
        _boot(trial, host)


@_fault
def shut_down_host(trial: Trial) -> None:
    """a host is shut down in order, and its VMs start on the others"""
    host = trial.rng.choice(trial.layout.hosts)
    with _pinned(trial):
        _shut_down(trial, host)
        _check_progress(trial, host)
        _boot(trial, host)


@_fault
def cut_storage_network(trial: Trial) -> None:
    """a host loses its storage network, but still reaches etcd"""
    hosts = trial.layout.storage_hosts
    # Its nodes may be a majority.
    biggest = max(hosts, key=lambda host: len(host.nodes))
    host = trial.rng.choice([biggest, trial.rng.choice(hosts)])
    with _pinned(trial):
        trial.do(Testbed.network, "cut_ports", host.name, NODE_PORTS)
        trial.pause(8)  # For the nodes to vote.
        _check_progress(trial, host)
        trial.do(Testbed.network, "heal")


@_fault
def lose_drive(trial: Trial) -> None:
    """a drive dies under its daemon, and is replaced by an empty one"""
    status = json.loads(trial.remote(Testbed.sheepctl, "cluster", "status", "--json"))
    former = trial.rng.choice(status["nodes"])
    node = trial.remote(Testbed.node_at, former["address"])
    with _pinned(trial):
        trial.do(Testbed.break_drive, node)
        _check_progress(trial)
    trial.do(Testbed.swap_drive, node, former["node"])


def _return_without(trial: Trial, late: Host) -> None:
    _boot(trial, *(host for host in trial.layout.hosts if host != late))
    _check_progress(trial, late)
    _boot(trial, late)


@_fault
def blackout(trial: Trial) -> None:
    """* all hosts lose power at once, and one of them stays away"""
    with _pinned(trial):
        _cut_power(trial, *trial.layout.hosts)
        _return_without(trial, trial.rng.choice(trial.layout.hosts))


@_fault
def rolling_blackout(trial: Trial) -> None:
    """* the same, but the hosts lose power seconds apart"""
    _end_in_turn(trial, _cut_power, gap_s=10, is_idle=trial.rng.random() < 0.5)


@_fault
def shut_down_site(trial: Trial) -> None:
    """all hosts are shut down one after the other, and one of them stays away"""
    _end_in_turn(trial, _shut_down, gap_s=1, is_idle=True)


def _end_in_turn(trial: Trial, end: Callable[..., None], gap_s: float, *, is_idle: bool) -> None:
    hosts = trial.rng.sample(trial.layout.hosts, len(trial.layout.hosts))
    first, second, *rest = hosts
    with _pinned(trial):
        if is_idle:
            _stop_vms(trial, hosts)
            # Otherwise they are flushed again on the last host, where a flush may rightly wait.
            trial.family.close()
        for host in first, second:
            end(trial, host)
            trial.wait(gap_s)
        end(trial, *rest)
        # A group rightly waits for a host that alone has its last flush. Without VMs, that takes
        # a pool of two copies, in which reclaim can change a group that has one member.
        may_be_any = is_idle and trial.layout.copies > 2
        _return_without(trial, trial.rng.choice(hosts) if may_be_any else first)


@_fault
def paused_blackout(trial: Trial) -> None:
    """* all hosts lose power and return while recovery is paused"""
    _set_recovery(trial, "--pause")
    with _pinned(trial):
        _cut_power(trial, *trial.layout.hosts)
        _boot(trial, *trial.layout.hosts)
        _check_progress(trial)
    _set_recovery(trial, "--resume")

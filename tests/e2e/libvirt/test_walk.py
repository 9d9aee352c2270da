"""Seeded walks with real libvirt and QEMU: a restored VM reads what the original read.

SHEEPFS_WALK_SEEDS=17 or SHEEPFS_WALK_SEEDS=100-199 walks these seeds instead of the usual ones.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from contextlib import ExitStack

import pytest

from e2e import partition
from e2e.guest import IS_ARM
from e2e.libvirt import hypervisor
from e2e.libvirt.walk.hosts import Host, NamedHostsCluster
from e2e.libvirt.walk.walking import walk
from e2e.mounted_cluster import Mounted, missing_for_mount
from e2e.soak import in_soak, only_at_full_length, slow

pytestmark = [slow, pytest.mark.skipif(IS_ARM, reason="not applicable: its domains are PCs")]

DAYS = 4
GATE_SEED, GATE_DAYS = 2, 2
"""Has a migration, both kinds of clones, and restores beside a shared backing file."""
SERIES_LENGTH = 10
MIN_VERIFIED_PER_WALK = 1.5


def series():
    """Return the seeds and days of each test. A series is short enough for the time limit."""
    if chosen := os.environ.get("SHEEPFS_WALK_SEEDS"):
        first, _, last = chosen.partition("-")
        seeds = range(int(first), int(last or first) + 1)
        return [_series(seeds[start:]) for start in range(0, len(seeds), SERIES_LENGTH)]
    first, *rest = (range(start, 100) for start in range(0, 100, SERIES_LENGTH))
    return [
        pytest.param([GATE_SEED], GATE_DAYS, id="short"),
        _series(first, in_soak),
        *(_series(seeds, only_at_full_length) for seeds in rest),
    ]


def _series(seeds, *marks):
    seeds = seeds[:SERIES_LENGTH]
    return pytest.param(seeds, DAYS, marks=marks, id=f"{seeds[0]}-{seeds[-1]}")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Two hosts of one cluster, which all walks share."""
    for missing in (missing_for_mount, partition.missing, hypervisor.missing):
        if reason := missing():
            pytest.skip(reason)
    if not shutil.which("virt-clone"):
        pytest.skip("virtinst is not installed")
    directory = tmp_path_factory.mktemp("walk")
    with ExitStack() as stack:
        cluster = NamedHostsCluster(directory / "data")
        cluster.node_options = ["--pgs=8"]
        stack.callback(cluster.destroy)
        Mounted(cluster, directory / "mnt1").start()
        cluster.mount(directory / "mnt2")
        hosts = [Host(cluster, n, directory / f"mnt{n}", directory / f"host{n}") for n in (1, 2)]
        for host in hosts:
            stack.callback(host.end)
            host.start()
        yield hosts


@pytest.mark.parametrize(("seeds", "days"), series())
def test_a_restored_vm_reads_what_the_original_read_and_harms_no_other(hosts, seeds, days):
    outcomes, failures = Counter(), []
    for seed in seeds:
        try:
            outcomes += walk(hosts, seed, days)
        except AssertionError as error:
            print(error, flush=True)
            failures.append(str(error).partition("\n")[0])
    print(f"restores of the seeds {seeds[0]} to {seeds[-1]}: {dict(outcomes)}")
    assert not failures, "\n".join(failures)
    # A single walk that somebody repeats may have only refusals and warnings.
    if len(seeds) == SERIES_LENGTH or days == GATE_DAYS:
        assert outcomes["verified"] >= int(MIN_VERIFIED_PER_WALK * len(seeds)), outcomes

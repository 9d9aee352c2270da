"""An hour of a mixed load, in which memory, descriptors, threads and etcd must level off."""

import filecmp
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from statistics import median

import pytest
from ageing import growth

from e2e.long_run import VMS, Site
from e2e.mounted_cluster import SETTLE_S, missing_for_mount, seconds
from e2e.soak import only_at_full_length
from sheepctl.quickstart.processes import wait_for

MINUTE_S = 60
MINUTES = 60
PERIOD_MINUTES = 5
"""Each period is a week to `growth`, which so compares the last 20 minutes with the 20 before."""


def medians(samples):
    """A single sample may fall into a backup or a rejoin."""
    keys = set().union(*samples)
    return Counter({key: median(sample[key] for sample in samples) for key in keys})


def print_table(periods):
    for unit, what in sorted(set().union(*periods)):
        cells = "".join(f"{period[unit, what]:9,.0f}" for period in periods)
        print(f"{unit + ', ' + what:40}{cells}")


@pytest.fixture
def site(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    site = Site(tmp_path / "site")
    with ExitStack() as stack:
        site.begin(stack, (MINUTES + 2) * MINUTE_S)
        yield site


@only_at_full_length
def test_nothing_grows_in_an_hour(site, tmp_path):
    samples, periods, points = [], [], set()
    began = time.monotonic()
    for minute in range(MINUTES):
        site.run_short_lived_vm(minute)
        restart_s = seconds(partial(site.restart_node, minute))
        stored_mib = site.mounted.status()["stored_bytes"] >> 20
        print(f"minute {minute}: restart {restart_s:.0f} s, {stored_mib:,} MiB stored")
        points |= site.points()
        # The length of the run is what is tested, so here is no condition to wait for.
        time.sleep(max(0, began + (minute + 1) * MINUTE_S - time.monotonic()))
        samples.append(site.figures())
        assert site.has_busy_vms(), f"the VMs ended in minute {minute}: {site.end_vms()}"
        if len(samples) == PERIOD_MINUTES:
            periods.append(medians(samples) + site.etcd_at_rest())
            samples.clear()
    print_table(periods)
    print(f"{len(points)} backups; the longest wait of a VM was {site.end_vms():.1f} s")

    assert len(points) >= len(VMS) * MINUTES // 2
    site.sheepctl("schedule", "pause", "often")
    site.sheepctl("backup", "run", "nas", *VMS, timeout_s=SETTLE_S)
    for name in VMS:
        site.mounted.assert_replicas_agree(name)
        restored = tmp_path / f"{name}.raw"
        site.sheepctl("backup", "restore", "nas", name, "--file", str(restored))
        assert filecmp.cmp(restored, site.near / restored.name, shallow=False)
    wait_for(lambda: site.mounted.status().get("verdict") == "ok", SETTLE_S, "health to be ok")
    growth.check(periods)

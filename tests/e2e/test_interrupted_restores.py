"""Restores of 2 GiB that are interrupted ten times download little more than their data."""

from __future__ import annotations

import filecmp
import json
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from e2e import forked, transfer_site
from e2e.soak import only_at_full_length
from e2e.transfer_site import FAULTS, SIZE, WAIT_S
from sheepctl.quickstart.processes import wait_for

pytestmark = only_at_full_length
site = transfer_site.site


def lose_etcd(site, command):
    """Take etcd away under a restore, which must go on once it is back; then kill that."""
    cluster, proxy, victim = site.mounted.cluster, site.proxy, SimpleQueue()

    def advance():
        goal = proxy.moved_bytes + SIZE / 24
        wait_for(lambda: proxy.moved_bytes > goal or done.done(), WAIT_S, "more data")
        assert not done.done(), done.result()

    with ThreadPoolExecutor() as pool:
        done = pool.submit(site.run, *command, started=victim.put)
        try:
            advance()
            cluster.etcd.kill()
            assert forked.sheepctl(
                [*cluster.options, "vdi", "list"], WAIT_S, None, site.environment
            ).returncode
            cluster.start_etcd()
            advance()
        finally:
            victim.get(timeout=WAIT_S).kill()
        done.result()


@pytest.mark.parametrize("option", ["--name", "--file"])
def test_a_restore(site, option, tmp_path):
    copy = (tmp_path if option == "--file" else site.mounted.path) / "copy.raw"
    command = "restore", "offsite", "vm", option, copy if option == "--file" else copy.name
    assert not site.run("run", "offsite", "vm").returncode
    start = site.proxy.moved_bytes
    for fault in FAULTS:
        if fault == "etcd" and option == "--name":
            lose_etcd(site, command)
        else:
            site.interrupt(command, fault)
        if fault == "etcd":
            # From here on it restores a later point, as a standby would.
            site.write(site.random.sample(range(0, SIZE, 4096), 50), 4096)
            assert not site.run("run", "offsite", "vm").returncode
        assert not copy.exists()
        print(f"{fault} at {(site.proxy.moved_bytes - start) >> 20} MiB")
    done = site.run(*command)
    assert not done.returncode, done
    ratio = (site.proxy.moved_bytes - start) / SIZE
    print(f"restore {option}: {ratio:.3f} times the data")
    assert ratio <= 1.3
    wait_for(copy.exists, WAIT_S, "the restored disk")
    assert filecmp.cmp(site.disk, copy, shallow=False)
    assert not site.run("prune", "offsite", "--keep-last", "1").returncode
    assert len(json.loads(site.run("list", "offsite", "--json").stdout)) == 1

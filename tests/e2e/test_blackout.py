"""A site comes back from a blackout without an operator, and has every flushed write (I1, I8).

Each host has an etcd member, and all but a witness have a storage daemon. A blackout kills every
process. It does not drop the page cache: test_torture.py has the power cuts that do.
"""

import os
import signal
from contextlib import contextmanager

import pytest

from e2e.mounted_cluster import SETTLE_S, QuickCluster, missing_for_mount, running
from e2e.soak import in_soak
from e2e.stamped_writer import Writer, check, until_fsyncs
from e2e.stamping import BLOCK, BLOCKS
from fakes.etcd_process import EtcdProcess
from releases import LATEST, unpack
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

HOSTS = (1, 2, 3)


class ThreeMemberCluster(QuickCluster):
    """A local cluster whose etcd has a member on each host."""

    def __init__(self, directory, node_count):
        self.members = {n: EtcdProcess(directory / f"etcd{n}", f"host{n}") for n in HOSTS}
        for member in self.members.values():
            member.join(other for other in self.members.values() if other is not member)
            member.options = ["--unsafe-no-fsync=false"]  # Or a kill loses its last writes.
        super().__init__(directory / "data", node_count, has_zones=True)

    @property
    def etcd_address(self):
        return ",".join(member.endpoint for member in self.members.values())

    def start_etcd(self):
        for member in self.members.values():
            member.launch()
        for member in self.members.values():
            member.wait()

    def destroy(self):
        for member in self.members.values():
            member.stop()
        super().destroy()


class Site:
    """A cluster with one disk, and what each block of that disk may hold."""

    def __init__(self, mounted):
        self.mounted, self.cluster = mounted, mounted.cluster
        self.cluster.sheepctl("cluster", "recovery", "--peer-wait", "5s")
        self._path = mounted.create("vm", "33M", self.cluster.node_count)
        self._legal = {}
        self._last_stamp = 0

    @contextmanager
    def _writing(self):
        first = self._last_stamp
        writer = Writer(self._path, self.cluster.run / f"writer{first}", first, first)
        try:
            wait_for(writer.fsyncs, SETTLE_S, "the first fsync")
            until_fsyncs(writer, 20)
            assert writer.errors() == []
            yield
        except BaseException:
            self.cluster.kill_mount(self.mounted.path)  # A writer that hangs cannot be killed.
            raise
        finally:
            written, self._last_stamp = writer.end()
        for block, stamps in written.items():
            earlier = self._legal.get(block, {0}) if 0 in stamps else set()
            self._legal[block] = stamps - {0} | earlier

    def black_out(self):
        with self._writing():
            for process in self.cluster.processes():
                process.signal(signal.SIGSTOP)  # So that none sees another die.
            for member in self.cluster.members.values():
                member.stop()
            for node in self.cluster.nodes.values():
                node.kill()
            self.cluster.kill_mount(self.mounted.path)

    def boot(self, *hosts):
        for host in hosts:
            self.cluster.members[host].launch()
            if host in self.cluster.nodes:
                self.cluster.start_node(host, wait=False)
        for host in hosts:
            self.cluster.members[host].wait()
        self.cluster.mount(self.mounted.path)

    def assert_serves(self):
        wait_for(self._path.exists, SETTLE_S, "the disk to appear")
        wait_for(lambda: not self.mounted.holder("vm"), SETTLE_S, "the dead mount's lock to expire")
        with self._path.open("r+b", buffering=0) as disk:
            # Take the disk over as a VM does, with a write behind the stamped blocks.
            os.pwrite(disk.fileno(), b"x" * BLOCK, BLOCKS * BLOCK)
            check(self._path, self._legal)
        with self._writing():
            pass

    def assert_whole(self):
        self.mounted.assert_replicas_agree("vm")
        check(self._path, self._legal)
        wait_for(lambda: self.mounted.status()["verdict"] == "ok", SETTLE_S, "health to be ok")


@contextmanager
def running_site(directory, node_count, env=None):
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = ThreeMemberCluster(directory, node_count)
    cluster.env = env or {}
    with running(cluster, directory / "mnt") as mounted:
        yield Site(mounted)


def black_out_and_return(site, late=None):
    site.black_out()
    site.boot(*(host for host in HOSTS if host != late))
    site.assert_serves()
    if late:
        site.boot(late)
    site.assert_whole()


@pytest.mark.parametrize("node_count", [3, 2], ids=["three_hosts", "witness"])
def test_a_site_returns_with_all_hosts_with_a_late_one_and_with_a_dead_one(tmp_path, node_count):
    with running_site(tmp_path, node_count) as site:
        black_out_and_return(site)
        black_out_and_return(site, late=1)
        for _ in range(2):  # Host 2 dies in the first of these, and is still dead after the second.
            site.black_out()
            site.boot(1, 3)
            site.assert_serves()


def test_a_site_returns_in_the_middle_of_an_upgrade(tmp_path, tmp_path_factory):
    with running_site(tmp_path, 3, unpack(LATEST, tmp_path_factory.mktemp("former"))) as site:
        # The last host is late twice: first it runs the former version, and then this one.
        for upgraded, late_hosts in ((1, (None, 3)), (3, (3,))):
            site.cluster.nodes[upgraded].stop()
            site.cluster.nodes[upgraded].env = {}
            site.cluster.start_node(upgraded)
            site.mounted.wait_healthy()
            for late in late_hosts:
                black_out_and_return(site, late)

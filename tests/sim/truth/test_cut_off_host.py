"""A host reaches etcd but no other host's nodes. The status says so, wherever it is asked."""

import errno
import os
import re
from contextlib import nullcontext
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, in_soak
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sim.hosts import Program
from sim.machine import HOST
from sim.truth.story import DATA, DISK, tell
from sim.truth.watch import LOOK_EVERY_S, NAMED_S
from sim.world import down

LONG_S = NAMED_S + 2 * LOOK_EVERY_S
REQUESTS = {
    "write": lambda file: file.write(0, DATA, dsync=True),
    "allocate": lambda file: file.write(OBJECT_SIZE, DATA, dsync=True),
    "grow": lambda file: file.write(5 * OBJECT_SIZE, DATA, dsync=True),
    "read": lambda file: file.read(0, BLOCK_SIZE),
    "discard": lambda file: file.punch(0, BLOCK_SIZE),
    "seek": lambda file: file.seek(0, os.SEEK_HOLE),
}


async def status_on(host, admin):
    token = HOST.set(host._unit)
    try:
        _, status = await admin.run("cluster status")
        return re.sub(r"\n +", " ", status)  # Join the lines that were wrapped.
    finally:
        HOST.reset(token)


def failing_at_once(site, code):
    """Let a connection across the cut fail with an error, instead of timing out."""
    connect = Program.connect

    async def fail_if_cut(program, address):
        if site.network.is_cut(program, site.drive_at(address).host):
            raise OSError("all attempts to connect failed") from OSError(code, os.strerror(code))
        return await connect(program, address)

    return patch.object(Program, "connect", fail_if_cut)


@gate_cases("EHOSTUNREACH")
@pytest.mark.parametrize("error", ["timeout", "EHOSTUNREACH", "ECONNREFUSED"])
def test_the_status_names_the_disk_and_blames_the_network(error):
    async def story(site, admin, file):
        async with trio.open_nursery() as nursery:
            site.unplug(site.hosts[0], from_etcd=False)
            nursery.start_soon(REQUESTS["write"], file)
            await trio.sleep(15)
            code = getattr(errno, error, None)
            with failing_at_once(site, code) if code else nullcontext():
                for host in site.hosts:
                    status = await status_on(host, admin)
                    assert re.search(rf"stalled +{DISK}\n", status), status
                    assert status.count("a disk waits") == 1, status
                    assert "(on host1)" in status, status
                    assert "check the storage network" in status, status
                    assert not re.search("start node|remove", status), status
            site.plug_in(site.hosts[0])
        await trio.sleep(2)
        assert not [key for key in site.etcd.keys if key.startswith(site.keys.stalls)]
        assert not await admin.wait_ok(120)

    problem = tell(story).problem
    assert not problem, problem


def test_a_daemon_that_has_just_died_is_to_be_started_although_its_lease_lasts():
    async def story(site, admin, file):
        with down(drive := site.nodes[2]):
            await drive.kill(power=False)
            await trio.sleep(1)
            assert site.keys.alive_node(drive.node) in site.etcd.keys
            assert f"start node {drive.node} again" in await status_on(site.hosts[0], admin)

    problem = tell(story).problem
    assert not problem, problem


def waiting_guest(request_name="write", *, restarts=False, from_etcd=False):
    async def story(site, admin, file):
        site.unplug(site.hosts[0], from_etcd=from_etcd)
        await trio.sleep(6)  # Until then, the host's own node may serve reads.
        if restarts:
            file.mount.kill()
            await file.mount.start()
        with trio.move_on_after(LONG_S):
            await REQUESTS[request_name](file)
            await file.fsync()
            raise AssertionError("the guest does not wait")
        file.mount.kill()

    return story


@in_soak
@pytest.mark.parametrize("request_name", REQUESTS)
def test_each_request_that_waits_is_named(request_name):
    problem = tell(waiting_guest(request_name)).problem
    assert not problem, problem


@in_soak
@pytest.mark.parametrize(("restarts", "from_etcd"), [(True, False), (False, True), (True, True)])
def test_a_guest_is_named_if_its_mount_restarts_or_loses_etcd_too(restarts, from_etcd):
    problem = tell(waiting_guest(restarts=restarts, from_etcd=from_etcd)).problem
    assert not problem, problem


def test_the_watch_finds_a_waiting_guest_that_is_not_named():
    problem = tell(waiting_guest(), bug="tell_stalls_only_to_nodes").problem
    assert "health on host2 does not say that a guest on host1 has waited" in problem

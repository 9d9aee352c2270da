"""A cluster gets certificates while it runs; who has one, and who is revoked.

What they hold off: tests/e2e/test_attacks.py.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from e2e.hostile import authority_of
from e2e.load import end_fio, longest_wait_s, start_fio
from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak
from e2e.witness import StampingWriter, now
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import wait_for
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY

pytestmark = in_soak

LONGEST_WAIT_S = 10.0


def test_a_cluster_goes_over_to_certificates_under_a_writer(
    new_cluster: Callable[[], Mounted],
    record_stall,
) -> None:
    mounted = new_cluster()
    cluster = mounted.cluster
    path = mounted.create("vm", "1G")
    fio = start_fio(path, "4k", 40, "64M")
    try:
        cluster.make_identity()
        for number, node in cluster.nodes.items():
            refused = cluster.sheepctl("cluster", "security", "--require", check=False)
            assert refused.returncode == 1
            assert f"node {number}" in refused.stderr
            node.stop()
            cluster.start_node(number)
            mounted.wait_healthy()
        assert "a program on 127.0.0.1" in cluster.sheepctl("cluster", "security").stdout
        cluster.replace_mount(mounted.path)
        wait_for(lambda: not strangers(mounted), DEADLINE_S, "the former mount to be gone")
        cluster.sheepctl("cluster", "security", "--require")
        record_stall("I/O while certificates come", longest_wait_s(fio, 120), LONGEST_WAIT_S)
    finally:
        end_fio(fio)
    mounted.assert_replicas_agree("vm")


def strangers(mounted: Mounted) -> bool:
    return "without a certificate: " in mounted.cluster.sheepctl("cluster", "security").stdout


@pytest.fixture(scope="module")
def secure(new_cluster: Callable[[bool], Mounted]) -> Mounted:
    """A cluster that has had certificates from its first day."""
    return new_cluster(True)


def test_another_authority_takes_over_under_a_writer(
    secure: Mounted, tmp_path: Path, record_stall
) -> None:
    cluster = secure.cluster
    thief = tmp_path / "thief"
    trio.run(authority_of, cluster).issue(
        describe(cluster.identity).id, "thief", thief, addresses=["127.0.0.1"]
    )

    def is_let_in() -> bool:
        # He knows whom to trust: it is the others who must not trust him.
        shutil.copy(cluster.identity / AUTHORITY, thief)
        program = (sys.executable, "-m", "sheepctl", *cluster.options_as(thief))
        asked = subprocess.run([*program, "vdi", "list"], capture_output=True, check=False)
        return asked.returncode == 0

    def rotate(*line: str) -> tuple[str | None, list[str]]:
        found = json.loads(cluster.sheepctl("identity", "rotate", "--json", *line).stdout)
        return found["step"], [who["name"] for who in found["behind"]]

    def restart_etcd() -> None:
        cluster.etcd.stop()
        cluster.start_etcd()

    everybody = ["mounts of this host", "this host"]
    writer, began = StampingWriter(secure.create("written", "32M"), tmp_path / "writer"), now()
    try:
        assert is_let_in()
        old_key, new_key = str(tmp_path / "old.key"), str(tmp_path / "new.key")
        cluster.sheepctl("cluster", "key", "--out", old_key)
        assert rotate("--begin") == ("trust", everybody)
        cluster.sheepctl("cluster", "key", "--out", new_key)
        refused = cluster.sheepctl("cluster", "key", "--install", old_key, check=False).stderr
        assert "has replaced it" in refused
        cluster.sheepctl("cluster", "key", "--install", new_key)
        renew_all(cluster)
        refused = cluster.sheepctl("identity", "rotate", check=False).stderr
        assert "systemctl restart etcd" in refused
        restart_etcd()
        assert rotate() == ("renew", everybody)
        assert "authority is being replaced" in cluster.sheepctl("cluster", "status").stdout
        renew_all(cluster)
        assert rotate() == ("forget", everybody)
        renew_all(cluster)
        restart_etcd()
        assert rotate() == (None, [])
        assert not is_let_in()
        ended = now()
        wait_for(lambda: writer.synced_after(ended), 30, "the writer to go on")
        assert writer.failed() is None
        waited_s = writer.longest_wait_s(began, ended)
        record_stall("I/O while the authority changes", waited_s, LONGEST_WAIT_S)
    finally:
        writer.kill()
    secure.wait_healthy()
    secure.assert_replicas_agree("written")


def renew_all(cluster: LocalCluster) -> None:
    """Have each certificate of a cluster do what a rotation asks of it."""
    for directory in (cluster.identity, cluster.mount_identity):
        cluster.sheepctl("identity", "renew", str(directory))


def test_who_is_revoked_is_let_in_no_more_and_others_take_over(
    secure: Mounted, tmp_path: Path
) -> None:
    mounted = secure
    cluster = mounted.cluster
    path = mounted.create("vm", "64M")
    own = (tmp_path / "vm host", tmp_path / "other")
    for directory in own:
        cluster.sheepctl("identity", "issue", "mount", directory.name, "--to", str(directory))

    def as_other(directory: Path, *line: str) -> subprocess.CompletedProcess[str]:
        program = (sys.executable, "-m", "sheepctl", *cluster.options_as(directory))
        return subprocess.run([*program, *line], capture_output=True, text=True, check=False)

    first = own[0]
    before = (first / "identity.crt").read_bytes()
    assert as_other(first, "identity", "renew").returncode == 0
    assert (first / "identity.crt").read_bytes() == before
    assert as_other(first, "identity", "renew", "--force").returncode == 0
    assert (first / "identity.crt").read_bytes() != before
    assert as_other(first, "vdi", "create", "theirs", "1G").returncode == 0
    for line in (["node", "drain", "1"], ["cluster", "token"], ["identity", "revoke", "other"]):
        assert "does not let this program" in as_other(first, *line).stderr
    listed = json.loads(cluster.sheepctl("identity", "list", "--json").stdout)
    names = ["mounts of this host", "other", "this host", "vm host"]
    assert [who["name"] for who in listed] == names

    fd = os.open(path, os.O_RDWR)
    try:
        os.write(fd, b"before")
        os.fsync(fd)
        cluster.sheepctl("identity", "revoke", "vm host")
        assert "does not let" in as_other(first, "vdi", "list").stderr
        assert as_other(own[1], "vdi", "list").returncode == 0
        cluster.sheepctl("identity", "revoke", "mounts of this host")
        cluster.sheepctl("vdi", "unlock", "vm", "--force")
        exported = tmp_path / "vm.raw"
        cluster.sheepctl("vdi", "export", "vm", str(exported))
        assert exported.read_bytes()[:6] == b"before"
    finally:
        cluster.kill_mount(mounted.path)
        with suppress(OSError):
            os.close(fd)

"""A daemon is killed and comes back, again and again, while fio writes and verifies."""

from __future__ import annotations

import subprocess

import pytest

from e2e.load import longest_wait_s, verify_saved_state, verifying
from e2e.mounted_cluster import Mounted, object_bytes
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

LONGEST_STALL_S = 2.0
RECOVERY_S = 180.0
"""Recovery yields to fio, so each return takes a while."""


@in_soak
@pytest.mark.parametrize("block", ["4k", "64k"])
def test_fio_sees_no_error_while_a_daemon_is_killed_and_restarted(
    mounted, block, soak, tmp_path, record_stall
) -> None:
    mounted.cluster.sheepctl("node", "patience", "--longest", "0")
    name = f"load{block}"
    path = mounted.create(name, "256M")
    stop = tmp_path / "stop"
    until_stopped = (f"--trigger-file={stop}", f"--aux-path={tmp_path}")
    with verifying(path, block, 3600, *until_stopped) as fio:
        for turn in range(10 if soak else 1):
            number = turn % mounted.cluster.node_count + 1
            mounted.cluster.nodes[number].kill()
            wait_for(lambda: mounted.status()["verdict"] != "ok", 30, f"node {number} to be missed")
            mounted.cluster.start_node(number)
            mounted.wait_healthy(RECOVERY_S)
        assert fio.poll() is None, "fio was done before the last kill"
        stop.touch()
        record_stall("I/O while a daemon is killed", longest_wait_s(fio, 120), LONGEST_STALL_S)
    verify_saved_state(path, block, tmp_path)
    mounted.assert_replicas_agree(name)


def test_object_files_of_all_nodes_are_equal_byte_for_byte_after_a_flush(mounted: Mounted) -> None:
    path = mounted.create("equal", "64M")
    subprocess.run(
        ["dd", "if=/dev/urandom", f"of={path}", "bs=1M", "count=24", "conv=fsync,notrunc"],
        check=True,
        capture_output=True,
    )
    mounted.assert_replicas_agree("equal")
    differing = [
        oid
        for oid, files in mounted.object_files().items()
        if len({object_bytes(file) for file in files}) > 1
    ]
    assert differing == []

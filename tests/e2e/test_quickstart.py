"""tools/quickstart: start, find the data again, stop without a trace."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from e2e import quickstart_script
from e2e.mounted_cluster import run
from e2e.quickstart_script import REPOSITORY, Quickstart
from e2e.soak import in_soak
from harness.prerequisites import needs
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, wait_for

quickstart = quickstart_script.quickstart


def test_detached_quickstart_ends_in_a_mounted_disk_and_stop_leaves_nothing_but_the_data(
    quickstart: Quickstart, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SHEEPFS_PREALLOCATE_MIB", raising=False)
    output = quickstart.run("--detach")
    assert int(run("du", "-sm", quickstart.directory / "node1").split()[0]) < 150
    assert "sheepctl cluster status" in output
    drive, mount = (shutil.disk_usage(p).total for p in (quickstart.directory, quickstart.mount))
    assert mount == pytest.approx(drive / 3, rel=0.01), "three copies on one file system"
    disk = quickstart.mount / "vm1.raw"
    assert disk.stat().st_size == 20 << 30
    with disk.open("r+b") as file:
        file.seek(5 << 30)
        file.write(b"still here")
        file.flush()
        os.fsync(file.fileno())

    assert "--stop" in quickstart.run("--detach"), "a run beside a running one must be harmless"

    quickstart.run("--stop")
    quickstart.assert_nothing_left()
    quickstart.run("--stop")

    quickstart.run("--detach")
    with disk.open("rb") as file:
        file.seek(5 << 30)
        assert file.read(10) == b"still here"
    listed = LocalCluster(quickstart.directory).sheepctl("vdi", "list", "--json").stdout
    assert [fact["name"] for fact in json.loads(listed)] == ["vm1.raw"]
    quickstart.run("--stop")
    quickstart.assert_nothing_left()


@needs("etcd")
def test_the_etcd_of_another_cluster_is_not_taken_for_its_own(tmp_path):
    first, second = (LocalCluster(tmp_path / name, node_count=0) for name in ("first", "second"))
    try:
        first.start()
        second.ports = first.ports
        second._describe()
        with pytest.raises(StartError, match="address already in use"):
            second.start_etcd()
        assert first.is_etcd_healthy()
    finally:
        first.destroy()
        second.destroy()


@in_soak
@needs("etcd")
def test_etcd_is_recognized_in_a_folder_whose_name_is_not_utf_8(tmp_path):
    cluster = LocalCluster(tmp_path / os.fsdecode(b"gr\xfc\xdf \xe2\x80 \xc3\xa4"), node_count=0)
    try:
        cluster.start()
    finally:
        cluster.destroy()


@in_soak
def test_ctrl_c_stops_everything(quickstart: Quickstart) -> None:
    script = subprocess.Popen(
        quickstart.argv(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    try:
        wait_for(lambda: (quickstart.mount / "vm1.raw").exists(), 60, "the first disk")
        script.send_signal(signal.SIGINT)
        output, _ = script.communicate(timeout=60)
    finally:
        script.kill()
        script.wait()
    assert script.returncode == 0, output
    quickstart.assert_nothing_left()


@in_soak
def test_stop_takes_away_a_mount_whose_process_was_killed(quickstart: Quickstart) -> None:
    quickstart.run("--detach")
    cluster = LocalCluster(quickstart.directory)
    cluster.mounts[quickstart.mount].kill()
    quickstart.run("--stop")
    quickstart.assert_nothing_left()


@in_soak
def test_the_console_starts_and_stops_with_the_cluster(quickstart: Quickstart) -> None:
    output = quickstart.run("--console", "--detach")
    cluster = LocalCluster(quickstart.directory)
    assert f"http://{cluster.address('console')}    (name admin, password " in output
    assert cluster.is_listening("console")
    quickstart.run("--stop")
    quickstart.assert_nothing_left()


@in_soak
def test_the_ebs_api_starts_and_stops_with_the_cluster(quickstart: Quickstart) -> None:
    output = quickstart.run("--ebs", "--detach")
    assert 'eval "$(sheepctl ebs key create ci --env' in output
    cluster = LocalCluster(quickstart.directory)
    assert "ebs" in cluster.running()
    assert cluster.is_listening("ebs")
    quickstart.run("--stop")
    quickstart.assert_nothing_left()


@in_soak
@needs("etcd")
def test_without_fuse_all_but_the_mount_runs(tmp_path):
    program = f"""
from sheepctl.commands import quickstart
from sheepctl.__main__ import run
quickstart.FUSE_DEVICE = "{tmp_path}/none"
run()"""
    line = [sys.executable, "-c", program, "quickstart", "--detach", "--console", "--ebs"]
    try:
        done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr
        assert "there is no mount" in done.stderr
        assert "qemu" not in done.stdout
        cluster = LocalCluster(tmp_path / ".sheepfs")
        services = ["ebs", "scheduler", "alerts", "console"]
        assert cluster.running() == ["etcd", "node1", "node2", "node3", *services]
        assert "vm1" in cluster.sheepctl("vdi", "list").stdout
    finally:
        LocalCluster(tmp_path / ".sheepfs").destroy()


@in_soak
@needs("setpriv")
@pytest.mark.skipif(os.geteuid() != 0, reason="only root has the capability to give up")
def test_where_mounts_are_not_allowed_it_says_what_is_missing(quickstart: Quickstart) -> None:
    as_in_a_container = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"]
    line = [*as_in_a_container, *quickstart.argv("--detach")]
    done = subprocess.run(line, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1
    assert "--cap-add SYS_ADMIN" in done.stderr
    quickstart.assert_nothing_left()


@needs("etcd", "fusermount3")
def test_the_script_and_sheepctl_explain_the_same_options() -> None:
    script, command = (
        set(re.findall(r"^  (--[a-z]+)", run(*line, "--help"), re.MULTILINE))
        for line in (
            [REPOSITORY / "tools/quickstart"],
            [sys.executable, "-m", "sheepctl", "quickstart"],
        )
    )
    assert script == command >= {"--dir", "--stop"}

"""Short runs of `tools/torture`: each fault once, and how the tool ends."""

import json
import os
import signal
import subprocess

import pytest
from torture.host_faults import HOST_FAULTS
from torture.layout import SITES
from torture.real_faults import FAULTS

from e2e.soak import SOAK, in_soak, slow
from e2e.torture_process import torture

QUICK = ["kill_mount", "take_over", "power_cut_after_flush"]
POWER = ["power_cut_node", "power_cut_nodes", "power_cut_site"]
OTHERS = [name for name in FAULTS if name not in QUICK + POWER]
ONE_VM = ["--site=separate", "--moves=locks"]


def evidence(tmp_path):
    """Return the end of the history and the last errors: a build server keeps no files."""
    lines = []
    for history in tmp_path.glob("*/history.log"):
        lines += history.read_text().splitlines()[-30:]
    for log in sorted(tmp_path.glob("*/*/logs/*.log")):
        errors = [line for line in log.read_text().splitlines() if " ERROR " in line]
        lines += [f"{log.stem}: {line[:250]}" for line in errors[-5:]]
    return "\n".join(lines)


def wait_for_line(process, word):
    assert any(word in line for line in process.stderr), process.stdout.read()


@pytest.mark.parametrize(
    ("filesystem", "faults"),
    [
        pytest.param("xfs", QUICK + POWER, id="power-xfs", marks=slow),
        pytest.param("ext4", POWER, id="power", marks=in_soak),
        pytest.param("ext4", OTHERS, id="others", marks=in_soak),
    ],
)
def test_no_fault_causes_a_wrong_byte(tmp_path, filesystem, faults):
    options = "--site=separate", f"--filesystem={filesystem}", f"--faults={','.join(faults)}"
    length = ["600"] if SOAK else ["0", "--light"]
    if faults is OTHERS and not SOAK:
        # Each VM adds as much again to every recovery. The other cases have all three.
        length.append("--moves=locks")
    with torture(tmp_path, "1", *length, *options) as process:
        output, progress = process.communicate()
    assert process.returncode == 0, progress + output + evidence(tmp_path)
    report = json.loads(output)
    assert report["faults"].keys() == set(faults)
    assert report["operations"].keys() >= {"reads", "writes", "discards", "flushes"}
    assert report["operations"].keys() >= {"file requests", "clones", "rollbacks", "moves"}
    assert not list(tmp_path.iterdir())


@in_soak
@pytest.mark.parametrize("site", SITES)
def test_vms_work_without_any_one_host(tmp_path, site):
    # The sites share the faults, except at full length.
    faults = [*HOST_FAULTS] if SOAK else [*HOST_FAULTS][SITES.index(site) :: len(SITES)]
    options = f"--site={site}", f"--faults={','.join(faults)}", "--filesystem=ext4", "--secure"
    with torture(tmp_path, "6", "0", "--light", *options) as process:
        output, progress = process.communicate()
    assert process.returncode == 0, progress + output + evidence(tmp_path)
    report = json.loads(output)
    assert (report["site"], report["faults"].keys()) == (site, set(faults))
    assert report["operations"]["progress checks"] == len(faults)
    assert report["operations"]["local reads in the C lane"]
    assert not list(tmp_path.iterdir())


@in_soak
def test_no_outage_gives_qemu_an_error(tmp_path):
    faults = "--faults=kill_etcd,kill_mount,replace_mount,restart_nodes,isolate_host"
    options = "--qemu", "--light", "--filesystem=ext4", f"--count={30 if SOAK else 5}"
    with torture(tmp_path, "1", "0", *ONE_VM, faults, *options) as process:
        output, progress = process.communicate()
    assert process.returncode == 0, progress + output + evidence(tmp_path)
    assert json.loads(output)["operations"].keys() >= {"raw requests", "qcow2 requests"}


@in_soak
def test_large_requests_outlast_kills_of_the_mount_beside_a_hung_local_drive(tmp_path):
    faults = "--faults=kill_streaming_mount,hang_local_drive"
    options = "--site=three", "--fill=0", "--moves=locks", "--light", f"--count={30 if SOAK else 4}"
    with torture(tmp_path, "1", "0", faults, *options) as process:
        output, progress = process.communicate()
    assert process.returncode == 0, progress + output + evidence(tmp_path)
    assert json.loads(output)["operations"].keys() >= {"large reads", "large writes"}


@in_soak
def test_wrong_data_fails_the_run_and_keeps_the_logs(tmp_path):
    with torture(tmp_path, "1", "120", *ONE_VM, "--faults=kill_node") as process:
        wait_for_line(process, "kill_node")
        (kept,) = tmp_path.iterdir()
        # Locks are advisory: the mount that holds the disk takes these writes.
        for mount in ("mount", "mount2") * 2:
            disk = kept / "ext4" / mount / "locks.raw"
            zero = ["dd", "if=/dev/zero", f"of={disk}", "bs=1M", "count=9", "conv=notrunc,nocreat"]
            if subprocess.run(zero, capture_output=True, check=False).returncode == 0:
                break
        report = json.loads(process.communicate()[0])
    assert (process.returncode, report["result"], report["directory"]) == (1, "failed", str(kept))
    assert "Violation" in (kept / "history.log").read_text()
    assert (kept / "ext4/logs/node1.log").stat().st_size


@in_soak
def test_ctrl_c_while_a_mount_is_away_leaves_nothing(tmp_path):
    with torture(tmp_path, "1", "600", *ONE_VM, "--faults=late_mount") as process:
        wait_for_line(process, "late_mount")
        os.killpg(process.pid, signal.SIGINT)
        output, progress = process.communicate(timeout=120)
    assert (process.returncode, json.loads(output)["result"]) == (130, "interrupted")
    assert "Traceback" not in progress
    assert not list(tmp_path.iterdir())


@slow
@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["10m"], "number of seconds"),
        (["10", "--faults=flood"], "choose from kill_node"),
        (["10", "--directory=/dev/null"], "cannot write to /dev/null"),
    ],
)
def test_a_wrong_argument_is_explained(tmp_path, arguments, hint):
    with torture(tmp_path, "1", *arguments) as process:
        assert hint in process.communicate()[1]
    assert process.returncode == 2

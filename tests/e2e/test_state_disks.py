"""A VM's state on a real cluster with certificates: who can save it, and who can read it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from e2e.soak import in_soak
from e2e.test_schedules import UUID, WAIT_S, ask, not_soon, read, small_site
from harness.prerequisites import needs
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.hypervisor.vm_archive import Archive

pytestmark = [in_soak, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NOBODY = 65534
UNIT = Path(__file__).parents[2] / "systemd/sheepfs-scheduler.service"


def as_the_unit() -> list[str]:
    """Return a command prefix that leaves a program only the capabilities of the service."""
    names = re.findall(r"CAP_(\w+)", UNIT.read_text())
    return ["setpriv", "--no-new-privs", f"--bounding-set=-all,+{',+'.join(names).lower()}"]


@needs("virsh")
def test_a_mount_host_saves_state_that_only_root_can_read(tmp_path) -> None:
    nvram = tmp_path / "nvram/db_VARS.fd"
    nvram.parent.mkdir(0o700)
    nvram.touch(0o600)
    for path in (nvram, nvram.parent):
        os.chown(path, NOBODY, NOBODY)
    with small_site(tmp_path, secure=True) as site:
        cluster, disk = site.cluster, site.create("db", "4M", copies=1)
        (tmp_path / "node.xml").write_text(f"""<node><domain type='test'><name>db</name>
            <uuid>{UUID}</uuid><memory>1024</memory><os><type>hvm</type>
            <loader readonly='yes' type='pflash'>/code.fd</loader><nvram>{nvram}</nvram></os>
            <devices><disk><source file='{disk}'/><target dev='vda'/></disk></devices>
            </domain></node>""")
        ask(site, "backup target add far", tmp_path / "far", "--key-file", tmp_path / "key")
        ask(site, f"schedule add s db {not_soon()} --backup far")
        sheepctl = [sys.executable, "-m", "sheepctl"]
        cluster.scheduler.argv = [
            *(*as_the_unit(), *sheepctl, *cluster.options_as(cluster.mount_identity)),
            *("schedule", "serve", f"--libvirt=test://{tmp_path}/node.xml", f"--agents={tmp_path}"),
        ]
        cluster.scheduler.start()
        wait_for(lambda: "only freezes" in cluster.scheduler.log.read_text(), WAIT_S, "the service")

        state = f".vms/{UUID}"
        done = ask(site, "backup run far db")["done"]
        assert [each["name"] for each in done] == ["db.raw", f"{state}.raw"]
        nvram.write_bytes(b"secret")
        run = ask(site, "schedule run s")
        assert run["last_run"]["outcome"] == "ok", run
        snapshot = f"{state}@{run['tag']}"
        assert Archive.decode(read(site, snapshot, 1 << 20)).files == {"nvram": b"secret"}

        (site.path / ".vms").chmod(0o755)  # As a restore makes it.
        for name in (state, snapshot):
            for program, code in ("stat", 0), ("cat", 1):
                line = [program, f"{name}.raw"]
                other = subprocess.run(line, cwd=site.path, user=NOBODY, check=False)
                assert other.returncode == code

        cluster.sheepctl("identity", "issue", "monitor", "watcher", "--to", str(tmp_path / "id"))
        for name in (state, snapshot):
            line = [*sheepctl, *cluster.options_as(tmp_path / "id"), "vdi", "export", name, "-"]
            monitor = subprocess.run(line, capture_output=True, timeout=WAIT_S, check=False)
            assert (bool(monitor.returncode), monitor.stdout) == (True, b"")
            assert re.search(b"role|monitor", monitor.stderr), monitor.stderr

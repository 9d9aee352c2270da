"""Schedules on real clusters: a service that is killed; a standby, promotion and failback."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from e2e.conftest import SECURE
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, running
from e2e.soak import in_soak, slow
from sheepctl.quickstart.processes import wait_for

pytestmark = slow

WAIT_S = 240.0
UUID = "11111111-1111-1111-1111-111111111111"
VIRSH = f"""#!/bin/sh
# A libvirt with one domain, whose freeze returns only once the file `go` exists.
cd "$(dirname "$0")"
case "$4" in
list*) echo {UUID} ;;
dumpxml*) cat domain.xml ;;
domtime*) if [ -e frozen ] || [ -e silent ]; then echo "error: no agent" >&2; exit 1; fi ;;
domfsfreeze*) touch frozen; echo freeze >>calls; while [ ! -e go ]; do sleep 0.1; done ;;
domfsthaw*) rm -f frozen; echo thaw >>calls ;;
esac
"""


def ask(site: Mounted, line: str, *more: object, code: int = 0):
    done = site.cluster.sheepctl(
        *line.split(), *map(str, more), "--json", check=False, timeout_s=WAIT_S
    )
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def schedule(site: Mounted, name: str) -> dict:
    return next(each for each in ask(site, "schedule list") if each["name"] == name)


def not_soon() -> str:
    """Return options of a schedule that is not due while a test runs."""
    return time.strftime("--at %H:%M --time-zone UTC", time.gmtime(time.time() + 12 * 3600))


def write(site: Mounted, name: str, data: bytes) -> None:
    with (site.path / f"{name}.raw").open("r+b", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())
    wait_for(lambda: not site.holder(name), WAIT_S, f"{name} to be released")


def read(site: Mounted, name: str, length: int) -> bytes:
    path = site.path / f"{name}.raw"
    wait_for(path.exists, WAIT_S, f"{path} to appear")
    with path.open("rb") as file:
        return file.read(length)


@contextmanager
def service(site: Mounted, directory, *options: str, identity=None, stderr=None):
    """Run a scheduler that finds its guests, and its virsh, in `directory`."""
    cluster = site.cluster.options_as(identity) if identity else site.cluster.options
    where = [*cluster, "schedule", "serve", "--agents", str(directory)]
    line = [sys.executable, "-m", "sheepctl", *where, "--libvirt", "test:///default", *options]
    process = subprocess.Popen(
        line, stderr=stderr, env=os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def small_site(directory, secure=SECURE):
    """One node is enough here, and starts faster."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    return running(QuickCluster(directory / "data", 1, secure=secure), directory / "mnt")


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    with small_site(tmp_path_factory.mktemp("home"), secure=True) as site:
        yield site


@pytest.fixture
def away(tmp_path_factory):
    with small_site(tmp_path_factory.mktemp("away")) as site:
        yield site


@pytest.fixture
def libvirt(tmp_path):
    (tmp_path / "virsh").write_text(VIRSH)
    (tmp_path / "virsh").chmod(0o755)
    yield tmp_path
    (tmp_path / "go").touch()


@in_soak
def test_another_service_thaws_the_guest_and_finishes_the_run_of_one_that_is_killed(
    mounted: Mounted, libvirt
) -> None:
    disks = [mounted.create(name, "4M", copies=1) for name in ("vm-root", "vm-data")]
    mounted.create("vm-off", "4M", copies=1)
    sources = "".join(f"<disk><source file='{disk}'/></disk>" for disk in disks)
    (libvirt / "domain.xml").write_text(
        f"<domain><name>vm</name><uuid>{UUID}</uuid><devices>{sources}</devices></domain>"
    )
    ask(mounted, "backup target add local", libvirt / "target", "--key-file", libvirt / "key")
    ask(mounted, f"schedule add s vm-* {not_soon()} --freeze --backup local --keep-last 1")
    with disks[0].open("r+b", buffering=0) as root, disks[1].open("r+b", buffering=0) as data:
        root.write(b"root")
        data.write(b"data")
        with service(mounted, libvirt) as first:
            wait_for(lambda: has_service(mounted), WAIT_S, "the service")
            runner = mounted.cluster.start_sheepctl("schedule", "run", "s")
            try:
                wait_for((libvirt / "frozen").exists, WAIT_S, "the freeze")
            finally:
                first.kill()
                runner.kill()
                runner.communicate()
        (libvirt / "go").touch()
        tag = schedule(mounted, "s")["tag"]
        with service(mounted, libvirt) as second:
            wait_for(lambda: schedule(mounted, "s")["last_run"], WAIT_S, "the run to be finished")
            last = schedule(mounted, "s")["last_run"]
            assert (last["outcome"], last["disks"]) == ("ok", 3), last
            calls = (libvirt / "calls").read_text().split()
            assert calls == ["freeze", "thaw"] * 2
            assert read(mounted, f"vm-data@{tag}", 4) == b"data"
            assert [each["tag"] for each in ask(mounted, "backup list local")] == [tag] * 4

            (libvirt / "silent").touch()
            again = ask(mounted, "schedule run s")
            assert sorted(again["last_run"]["warnings"]) == ["vm-data.raw", "vm-root.raw"]
            for listing in ("backup list local", "snapshot list"):
                assert [each["tag"] for each in ask(mounted, listing)] == [again["tag"]] * 4
            second.terminate()
            assert second.wait(WAIT_S) == 0
    ask(mounted, "schedule remove s")


@in_soak
def test_a_host_with_the_role_mount_freezes_its_guests_and_runs_no_schedule(
    mounted: Mounted, libvirt
) -> None:
    disk = mounted.create("guest", "4M", copies=1)
    (libvirt / "domain.xml").write_text(
        f"<domain><name>vm</name><uuid>{UUID}</uuid>"
        f"<devices><disk><source file='{disk}'/></disk></devices></domain>"
    )
    ask(mounted, f"schedule add m guest {not_soon()} --freeze")
    identity, log = mounted.cluster.mount_identity, libvirt / "log"
    with (
        disk.open("r+b", buffering=0) as file,
        log.open("w") as stderr,
        service(mounted, libvirt, identity=identity, stderr=stderr),
    ):
        file.write(b"data")
        wait_for(lambda: "only freezes" in log.read_text(), WAIT_S, "the service")
        with mounted.cluster.start_sheepctl("schedule", "run", "m") as runner:
            wait_for((libvirt / "frozen").exists, WAIT_S, "the freeze")
            problems = mounted.cluster.sheepctl("schedule", "list").stderr
            (libvirt / "go").touch()
            runner.communicate(timeout=WAIT_S)
    assert "no host runs" in problems
    assert "still be frozen" not in problems
    assert schedule(mounted, "m")["last_run"]["outcome"] == "ok"
    assert (libvirt / "calls").read_text().split() == ["freeze", "thaw"]
    ask(mounted, "schedule remove m")


def has_service(site: Mounted) -> bool:
    return "no host runs" not in site.cluster.sheepctl("schedule", "list").stderr


def test_a_standby_is_promoted_and_fails_back(mounted: Mounted, away: Mounted, tmp_path) -> None:
    home = mounted
    for site in (home, away):
        ask(site, "backup target add offsite", tmp_path / "target", "--key-file", tmp_path / "key")
    for name in ("db", "web"):
        home.create(name, "8M", copies=1)
        write(home, name, b"one")
    ask(home, f"schedule add out db web {not_soon()} --backup offsite --keep-last 2")
    ask(away, f"schedule add dr * {not_soon()} --standby offsite")
    ask(home, "schedule run out")
    assert ask(away, "schedule run dr")["lag_s"] is not None

    write(home, "db", b"two")
    tag = ask(home, "schedule run out")["tag"]
    ask(home, "schedule pause out")
    write(home, "web", b"lost")
    promoted = ask(away, "schedule promote dr")["disks"]
    assert promoted == [{"name": name, "tag": tag} for name in ("db.raw", "web.raw")]
    assert (read(away, "db", 3), read(away, "web", 3)) == (b"two", b"one")
    assert schedule(away, "dr")["state"] == "promoted"
    ask(away, "schedule run dr", code=2)

    for name in ("db", "web"):
        write(away, name, b"new")
    ask(away, f"schedule add out * {not_soon()} --backup offsite")
    ask(away, "schedule run out")
    ask(home, f"schedule add back * {not_soon()} --standby offsite")
    assert list(ask(home, "schedule run back", code=1)["last_run"]["errors"]) == ["web.raw"]
    assert "--overwrite" in home.cluster.sheepctl("schedule", "list").stderr
    assert read(home, "web", 4) == b"lost"
    ask(home, "backup restore offsite web --overwrite")
    assert not ask(home, "schedule promote back")["behind"]
    assert (read(home, "db", 3), read(home, "web", 3)) == (b"new", b"new")

    # The target is lost with the other site.
    ask(away, "schedule resume dr")
    (tmp_path / "target").rename(tmp_path / "gone")
    assert ask(away, "schedule promote dr")["target_error"]

"""To see what a cluster does: metrics, top, --watch, object locate."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak, slow
from e2e.stored_copies import Copy
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs import __version__
from sheepfs.core.export_record import EXPORTS, ExportsRecord
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd import Etcd
from unit.sheepfs.monitoring.scraping import metrics

pytestmark = slow

MIB = 1 << 20


def command(mounted: Mounted, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "sheepctl", *mounted.cluster.options, *arguments]


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Write and read a block again and again, until the end of the block."""
    stop = threading.Event()

    def work() -> None:
        fd = os.open(path, os.O_RDWR)
        try:
            while not stop.is_set():
                os.pwrite(fd, b"x" * 4096, 0)
                os.fsync(fd)
                os.pread(fd, 4096, 0)
        finally:
            os.close(fd)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_daemons_and_mount_tell_prometheus_what_was_done(mounted: Mounted) -> None:
    path = mounted.create("counted", "64M")
    before = [metrics(mounted, f"node{n}") for n in (1, 2, 3)]
    fd = os.open(path, os.O_RDWR)
    for number in range(8):
        os.pwrite(fd, b"y" * 4096, number * 4096)
    os.fsync(fd)
    os.close(fd)

    def grown(name: str) -> list[float]:
        after = [metrics(mounted, f"node{n}") for n in (1, 2, 3)]
        return [new[name] - old[name] for new, old in zip(after, before, strict=True)]

    wait_for(lambda: min(grown("sheepfs_node_writes_total")) >= 8, 30, "the writes to be counted")
    assert min(grown("sheepfs_node_write_bytes_total")) >= 8 * 4096
    assert min(grown("sheepfs_node_flush_seconds_count")) >= 1
    node = metrics(mounted, "node1")
    assert node["sheepfs_cluster_nodes"] == 3
    assert node["sheepfs_cluster_groups_stopped"] == 0
    assert node["sheepfs_node_size_bytes"] > node["sheepfs_node_free_bytes"] > 0
    for name in ("unverified_objects", "laundered_objects"):  # The second is its former name.
        assert node[f"sheepfs_node_{name}_total"] == 0
        info = json.loads(mounted.cluster.sheepctl("node", "info", "1", "--json").stdout)
        assert info["status"][name] == 0
    mount = metrics(mounted, "mount")
    assert mount["sheepfs_vdi_writes_total"] == 8
    assert mount["sheepfs_mount_nodes_linked"] == 3


@in_soak
def test_top_shows_what_programs_do_through_mounts_and_what_nodes_do(mounted: Mounted) -> None:
    path = mounted.create("busy", "64M")
    with writing(path):

        def shown() -> bool:
            found = json.loads(mounted.cluster.sheepctl("top", "--once", "--json").stdout)
            busy = [row for row in found["vdis"] if row["name"] == "busy.raw"]
            return (
                bool(busy)
                and busy[0]["write"]["per_s"] > 1
                and 0 < busy[0]["write"]["mean_s"] <= 2 * busy[0]["write"]["p99_s"]
                and busy[0]["write"]["bytes_per_s"]
                == pytest.approx(4096 * busy[0]["write"]["per_s"])
                and {row["node"] for row in found["nodes"] if row["write"]["per_s"] > 1}
                == {1, 2, 3}
            )

        wait_for(shown, 30, "top to show the load")
        text = mounted.cluster.sheepctl("top", "--once").stdout
    assert "busy.raw" in text
    assert "WRITE MB/s" in text


def test_a_stale_metadata_export_shows_until_it_is_mended(mounted: Mounted, tmp_path: Path) -> None:
    cluster = mounted.cluster

    async def make_stale() -> None:
        put = Put(Keys(cluster.cluster).setting(EXPORTS), ExportsRecord(1, 1, "host1").encode())
        identity = cluster.identity if cluster.secure else None
        async with Etcd(cluster.etcd_address, identity=identity) as store:
            await store.commit(Transaction([], [put]))

    def warnings() -> set[bool]:
        in_health = "sheepctl metadata backup" in str(mounted.status()["reasons"])
        return {in_health, bool(metrics(mounted, "node1")["sheepfs_node_export_overdue"])}

    assert warnings() == {False}
    for remedy in (str(tmp_path), "--off"):
        trio.run(make_stale)
        wait_for(lambda: warnings() == {True}, DEADLINE_S, "the warning")
        cluster.sheepctl("metadata", "backup", remedy)
        wait_for(lambda: warnings() == {False}, DEADLINE_S, "the warning to end")
    assert len(list(tmp_path.glob("*/*.json"))) == 1


@in_soak
def test_locate_names_the_file_that_has_the_byte(mounted: Mounted) -> None:
    path = mounted.create("found", "64M")

    def write(text: bytes) -> None:
        with path.open("r+b", 0) as file:
            file.seek(9 * MIB)
            file.write(text)
            os.fsync(file.fileno())

    def locate(name: str, offset: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(
            mounted.cluster.sheepctl("object", "locate", name, offset, "--json").stdout
        )
        return found

    write(b"here it is")
    place = locate("found", "9M")
    assert (place["index"], place["within"], place["hole"]) == (2, MIB, False)
    assert sorted(member["node"] for member in place["members"]) == [1, 2, 3]
    assert len({member["version"] for member in place["members"]}) == 1
    for node in 1, 2, 3:
        copy = Copy(node, mounted.cluster.node_directory(node), int(place["oid"], 16))
        copy.wait_for(b"here it is", MIB)
    hole = locate("found", "40M")
    assert (hole["hole"], hole["oid"], hole["members"]) == (True, None, [])
    beyond = mounted.cluster.sheepctl("object", "locate", "found", "64M", check=False)
    assert beyond.returncode == 2
    assert "there is no byte" in beyond.stderr

    mounted.cluster.sheepctl("vdi", "snapshot", "found", "--tag", "old")
    write(b"here it wa")
    assert locate("found@old", "9M") == {**place, "name": "found@old.raw"}
    assert locate("found", "9M")["layer"] > place["layer"]


@in_soak
def test_watch_prints_an_object_a_line_until_interrupted(mounted: Mounted) -> None:
    process = subprocess.Popen(
        command(mounted, "cluster", "status", "--watch", "0.5", "--json"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(3)]
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=DEADLINE_S)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 130
    assert errors == ""
    assert all(json.loads(line) for line in lines)


@in_soak
def test_watch_on_a_terminal_begins_each_time_at_its_top(mounted: Mounted) -> None:
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        command(mounted, "node", "list", "--watch", "0.5"), stdout=theirs, stderr=theirs
    )
    os.close(theirs)
    try:
        seen = b""
        while seen.count(b"\x1b[2J") < 3:
            seen += os.read(ours, 65536)
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130
    finally:
        process.kill()
        process.wait()
        os.close(ours)
    assert seen.count(b"ADDRESS") >= 2
    assert b"Traceback" not in seen


def test_the_history_names_the_node_that_a_disk_waited_for(mounted):
    cluster = mounted.cluster
    mounted.wait_healthy()
    with mounted.create("db", "64M").open("r+b", buffering=0) as disk:
        cluster.nodes[3].signal(signal.SIGSTOP)
        try:
            disk.write(b"x" * 4096)
            os.fsync(disk.fileno())  # Returns once the cluster goes on without node 3.
        finally:
            cluster.nodes[3].kill()

    def blamed_nodes():
        found = json.loads(cluster.sheepctl("cluster", "history", "--disk", "db", "--json").stdout)
        return {cause["node"] for each in found["episodes"] for cause in each["causes"]} - {None}

    # On a busy machine, other drives may have been slow too.
    wait_for(lambda: 3 in blamed_nodes(), DEADLINE_S, "the history to name node 3")
    assert "db.raw was slow" in cluster.sheepctl("cluster", "history", "--disk", "db").stdout


def test_events_tell_in_the_morning_that_a_node_died_at_night(mounted: Mounted) -> None:
    cluster = mounted.cluster
    mounted.create("vm", "64M").write_bytes(b"x")
    cluster.nodes[2].kill()

    def events(*arguments: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = json.loads(
            cluster.sheepctl("events", "--json", *arguments).stdout
        )
        return found

    def told(event: str, **details: str) -> bool:
        return any(
            e["event"] == event and details.items() <= e["details"].items() for e in events()
        )

    def has_caught_up() -> bool:
        return any((e["event"], e["source"]) == ("recovery-ended", "node 2") for e in events())

    wait_for(lambda: told("node", node="2", state="down"), 30, "node 2 to be voted out")
    cluster.start_node(2)
    wait_for(has_caught_up, 60, "node 2 to catch up")
    assert {e["source"] for e in events() if e["event"] == "started"} == {
        *("node 1", "node 2", "node 3")
    }
    assert told("mounted")
    text = cluster.sheepctl("events").stdout
    assert "node 2: recovery has ended" in text
    assert f"(version {__version__})" in text
    assert "nothing happened in the last 0 s" in cluster.sheepctl("events", "--since", "0").stdout

"""`sheepctl backup` between two real clusters: restore elsewhere, keep up to date, and go back."""

from __future__ import annotations

import json
import os
from pathlib import Path
from random import Random

import pytest
import trio

import sheepfs
from e2e.mounted_cluster import Mounted, run
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.backup.targets import restoring, targets
from sheepfs.admin.transfer.access import Access

pytestmark = in_soak

MIB = 1 << 20


class Site:
    """A cluster that knows the test's target."""

    def __init__(self, mounted: Mounted, folder: Path) -> None:
        self.mounted = mounted
        self.target = folder.name
        self.etcd = mounted.cluster.options[mounted.cluster.options.index("--etcd") + 1]
        self.api = sheepfs.connect(self.etcd)
        self.location = [str(folder / "target"), "--key-file", str(folder / "key")]
        self.ask("backup", "target", "add", self.target, *self.location)

    def ask(self, *words: str):
        return json.loads(self.mounted.cluster.sheepctl(*words, "--json").stdout)

    def backup(self, verb: str, *words: str):
        return self.ask("backup", verb, self.target, *words)

    def refused(self, verb: str, *words: str) -> str:
        done = self.mounted.cluster.sheepctl("backup", verb, self.target, *words, check=False)
        assert done.returncode == 1, done
        return done.stderr

    def write(self, name: str, *writes: tuple[int, bytes]) -> None:
        with self.api.vdi(f"{name}.raw").open("r+b") as file:
            for offset, data in writes:
                file.seek(offset)
                file.write(data)

    def read(self, name: str) -> bytes:
        find = self.api.snapshot if "@" in name else self.api.vdi
        with find(f"{name}.raw").open("rb") as file:
            return file.read()

    def tags(self, name: str) -> list[str]:
        return [each.tag for each in self.api.snapshots(f"{name}.raw")]


@pytest.fixture(scope="module")
def other_cluster(new_cluster) -> Mounted:
    return new_cluster()


@pytest.fixture
def sites(mounted: Mounted, other_cluster: Mounted, tmp_path: Path):
    first, second = Site(mounted, tmp_path), Site(other_cluster, tmp_path)
    with first.api, second.api:
        yield first, second


def test_another_cluster_restores_every_point_with_its_settings(sites, tmp_path: Path) -> None:
    first, second = sites
    random, states = Random(1), {}
    path = first.mounted.create("db", str(40 * MIB + 700), copies=2)
    first.ask("vdi", "set", "db", "team=billing")
    os.chown(path, 4321, 99)
    path.chmod(0o660)

    def back_up() -> dict:
        (done,) = first.backup("run", "db")["done"]
        states[done["id"]] = first.read("db")
        return done

    first.write("db", (30 * MIB, random.randbytes(10 * MIB + 700)), (0, b"text " * 9999))
    assert not back_up()["since"]
    first.write("db", *((random.randrange(10240) * 4096, b"x" * 4096) for _ in range(20)))
    increment = back_up()
    assert increment["since"]
    assert increment["data"] <= 21 * 4096  # With the last block, which had a piece to itself.
    run("fallocate", "--punch-hole", "--offset", "31M", "--length", "2M", path)
    for size in (34 * MIB + 100, 41 * MIB):
        os.truncate(path, size)
        back_up()
    first.ask("vdi", "limit", "db", "--iops", "777")
    assert back_up()["data"] == 0
    assert len(first.tags("db")) == 1

    assert [point["id"] for point in second.backup("list", "db")] == list(states)
    for point, data in states.items():
        file = tmp_path / f"{point}.raw"
        second.ask("backup", "restore", *second.location, point, "--file", str(file))
        assert file.read_bytes() == data
    second.backup("restore", "--all")
    assert second.read("db") == data
    disk = second.api.vdi("db.raw")
    found = (disk.uid, disk.gid, disk.mode, disk.iops, disk.copies, disk.attributes)
    assert found == (4321, 99, 0o660, 777, 2, {"team": "billing"})
    assert second.backup("restore", "--all")["done"][0]["is_current"]
    assert "--update" in second.refused("restore", next(iter(states)))

    assert len(first.backup("prune", "--keep-last", "1")["forgotten"]) == 4
    assert second.backup("verify")["damaged"] == []
    listed = json.dumps([first.ask("backup", "target", "list"), first.ask("events")])
    assert "AGE-SECRET" not in listed


def test_changes_go_to_a_standby_and_back_unless_both_sites_have_some(sites) -> None:
    first, second = sites
    path = first.mounted.create("vm", "8M")
    first.write("vm", (0, Random(2).randbytes(8 * MIB)))

    def carry(source: Site, standby: Site) -> int:
        sent = source.backup("run", "vm")["done"][0]["data"]
        assert standby.backup("restore", "vm", "--update")["done"][0]["data"] == sent
        assert standby.read("vm") == source.read("vm")
        return sent

    assert carry(first, second) == 8 * MIB
    first.write("vm", (MIB, b"a" * 4096))
    run("fallocate", "--punch-hole", "--offset", "5M", "--length", "1M", path)
    assert carry(first, second) == 4096
    assert len(second.tags("vm")) == 1
    assert first.backup("restore", "vm", "--update")["done"][0]["is_current"]

    second.write("vm", (2 * MIB, b"b" * 8192))
    second.ask("vdi", "resize", "vm", "9M")
    assert carry(second, first) == 8192

    first.write("vm", (0, b"first"))
    second.write("vm", (0, b"second"))
    second.backup("run", "vm")
    first.backup("run", "vm")
    point = first.backup("list", "vm")[-2]["id"]
    assert "both sites" in first.refused("restore", point, "--update")
    assert "both sites" in second.refused("restore", "vm", "--update")
    own = second.read("vm")
    # Without a point in common, everything is read again.
    second.backup("forget", *(each["id"] for each in second.backup("list", "vm")[:-1]))
    second.backup("restore", "vm", "--overwrite")
    assert second.read("vm") == first.read("vm")
    (kept,) = (tag for tag in second.tags("vm") if tag.startswith("before-restore"))
    assert second.read(f"vm@{kept}") == own


class Died(BaseException):
    """The process is gone, and cleans nothing up."""


def test_an_update_that_dies_leaves_a_whole_disk_and_is_finished(sites) -> None:
    first, second = sites
    source = first.api.create_vdi("dies.raw", 4096)
    left = 0

    def counted(step):
        async def counting(*arguments, **options):
            nonlocal left
            if not left:
                raise Died
            left -= 1
            await step(*arguments, **options)

        return counting

    async def update(point: str) -> None:
        async with (
            sheepfs.connect_async(second.etcd) as client,
            targets.opened(client, second.target) as repository,
        ):
            with pytest.raises(Died):
                await restoring.update(client, repository, await repository.point(point))

    second.api.restore_point(second.target, source.back_up(first.target).point.id)
    for steps in range(1, 5):
        before, after = second.read("dies"), bytes([steps]) * 4096
        first.write("dies", (0, after))
        point, left = source.back_up(first.target).point.id, steps
        with pytest.MonkeyPatch.context() as patch:
            for step in ("clone", "snapshot", "roll_to", "delete"):
                patch.setattr(Access, step, counted(getattr(Access, step)))
            trio.run(update, point)
        assert second.read("dies") == (after if steps >= 3 else before)
        second.api.restore_point(second.target, point, update=True)
        assert second.read("dies") == after
        assert not [disk for disk in second.api.vdis() if "incoming" in disk.name]


def test_a_disk_in_use_is_not_updated(sites) -> None:
    first, second = sites
    first.ask("vdi", "create", "used", "1M")
    first.backup("run", "used")
    second.backup("restore", "used")
    first.write("used", (0, b"new"))
    first.backup("run", "used")
    path = second.mounted.path / "used.raw"
    wait_for(path.exists, 30, "the restored disk")
    with path.open("r+b", buffering=0) as file:
        file.write(b"\0")
        assert "is attached by" in second.refused("restore", "used", "--overwrite")
    assert second.read("used") == bytes(MIB)


def test_an_update_follows_what_happened_to_the_disk_here(sites) -> None:
    first, second = sites
    source, points = first.api.create_vdi("moved.raw", 4096), []
    for letter in b"abc":
        first.write("moved", (0, bytes([letter])))
        points.append(source.back_up(first.target).point.id)

    def update(point: str) -> bytes:
        second.api.restore_point(second.target, point, update=True)
        return second.read("moved")[:1]

    assert (update(points[1]), update(points[0])) == (b"b", b"b")
    second.backup("restore", points[0], "--overwrite")
    assert second.read("moved")[:1] == b"a"
    assert update(points[1]) == b"b"
    second.api.vdi("moved.raw").set_copies(2)
    assert (update(points[2]), second.api.vdi("moved.raw").copies) == (b"c", 2)

"""The manual's recipe against ransomware, with its policies, on a real MinIO."""

from __future__ import annotations

import json
import os
import re
import secrets
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import trio
from botocore.exceptions import ClientError

from fakes.minio import MINIO, running_minio
from harness.paths import REPOSITORY
from sheepctl.__main__ import main
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.backup.targets import locking
from sheepfs.admin.backup.targets.pruning import forget, prune
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.s3 import S3Store
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError, S3Access
from sheepfs.admin.backup.targets.versions import PastStore
from sheepfs.core.errors import UnreachableError
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, back_up, restored

pytestmark = pytest.mark.slow

MANUAL = REPOSITORY / "docs/guide/ransomware.md"
KEY, DAY, LAST = Key.generate(), 86400, Keep(last=1)
DISK = Blocks(1 << 20, dict.fromkeys(range(99), b"a" * BLOCK))


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    if not MINIO.exists():
        pytest.skip("MinIO is missing: tools/test gets it with micromamba")
    with running_minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


class Site:
    """A bucket, and its target as each of the manual's users sees it."""

    def __init__(self, minio, monkeypatch, stack, mode):
        self.minio, self._patch, self._stack = minio, monkeypatch, stack
        self.s3, self.bucket, self.now = minio.s3, secrets.token_hex(8), time.time()
        self.url = f"s3://{self.bucket}/site1"
        monkeypatch.setattr(locking, "time", SimpleNamespace(time=lambda: self.now))
        self.s3.create_bucket(Bucket=self.bucket, ObjectLockEnabledForBucket=bool(mode))
        if mode:
            self.lock_by_default(mode, 30)
        text = MANUAL.read_text().replace(":::bucket", f":::{self.bucket}")
        self.policies = [json.loads(each) for each in re.findall(r"```json(.*?)```", text, re.S)]
        self.host, self.pruner = map(self.log_in, self.policies)

    def lock_by_default(self, mode, days):
        rule = {"Rule": {"DefaultRetention": {"Mode": mode, "Days": days}}} if mode else {}
        self.s3.put_object_lock_configuration(
            Bucket=self.bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule}
        )

    def log_in(self, policy) -> Repository:
        for name, text in self.minio.credentials(policy).items():
            self._patch.setenv(name, text)
        store = S3Store(self.url, S3Access(self.minio.admin.endpoint, "us-east-1"))
        return Repository(self._stack.enter_context(closing(store)), KEY)

    def pruner_without(self, action) -> Repository:
        text = json.dumps(self.policies[1]).replace(f'"s3:{action}"', '"s3:GetObject"')
        return self.log_in(json.loads(text))

    def versions(self):
        return self.s3.list_object_versions(Bucket=self.bucket)["Versions"]

    def address(self, version):
        return {"Bucket": self.bucket, "Key": version["Key"], "VersionId": version["VersionId"]}

    def unlocked(self, days=30) -> set[str]:
        """Return the objects with a version that could be deleted so many days from `now`."""
        return {
            each["Key"].removeprefix("site1/")
            for each in self.versions()
            if not (
                end := self.s3.head_object(**self.address(each)).get("ObjectLockRetainUntilDate")
            )
            or end.timestamp() < self.now + days * DAY
        }

    async def two_points(self):
        await self.host.create()
        first = await back_up(self.host, DISK)
        return first, await back_up(self.host, DISK.changed({0: b"b" * BLOCK}), first)


@pytest.fixture
def make_site(minio, monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, str(tmp_path / "none"))
    with ExitStack() as stack:
        yield lambda mode="COMPLIANCE": Site(minio, monkeypatch, stack, mode)


async def test_prune_locks_exactly_what_kept_points_need_and_only_once(make_site, monkeypatch):
    site = make_site()
    first, second = await site.two_points()
    site.now += 25 * DAY
    done = await prune(site.pruner, LAST)
    assert 30 * DAY <= done.locked_until - site.now <= 45 * DAY
    assert len(unlocked := site.unlocked()) == 3
    assert all(first.point.id in name and "pack" not in name for name in unlocked)

    third = await back_up(site.host, second.image.changed({1: b"c" * BLOCK}), second)
    asked, lock_of = [], site.pruner.store.lock_of
    monkeypatch.setattr(site.pruner.store, "lock_of", lambda n, v: asked.append(n) or lock_of(n, v))
    await prune(site.pruner, Keep())
    assert {name.split("/")[1] for name in asked if name.startswith("data/")} == {third.point.id}
    assert site.unlocked() == unlocked


async def test_older_objects_get_locks_and_keep_their_mode_despite_an_outage(make_site):
    site = make_site()
    await site.two_points()
    for mode, days in (("", 0), ("GOVERNANCE", 400)):
        site.lock_by_default(mode, days)
        await back_up(site.host, DISK)
    longer = site.unlocked(500) - site.unlocked(300)
    site.lock_by_default("GOVERNANCE", 30)
    site.now += DAY
    broken = site.log_in(site.policies[1])

    def lock(name, *more):
        if "pack" in name:
            raise UnreachableError("the link is down")
        site.pruner.store.lock(name, *more)

    broken.store.lock = lock
    with pytest.raises(UnreachableError):
        await prune(broken, Keep())
    await prune(site.pruner, Keep())
    assert not site.unlocked()
    assert not longer & site.unlocked(300)
    for version in site.versions():
        with pytest.raises(ClientError, match="WORM"):
            site.s3.delete_object(**site.address(version))


async def test_the_cluster_can_neither_delete_nor_shadow_a_folder(make_site):
    site = make_site()
    first, second = await site.two_points()
    with pytest.raises(DeniedError):
        await prune(site.host, LAST)
    for name in ("backups", "data", f"data/{first.point.id}"):
        with pytest.raises(DeniedError):
            await site.host.put(name, b"x")
    for name in ("backups/", "backups/odd &<%2F+ü", f"data/{first.point.id}/"):
        await site.host.put(name, b"")
    await prune(site.pruner, Keep(last=2))
    assert await site.host.points() == [first.point, second.point]


@pytest.mark.parametrize("kind", ["pack-0", "page-0", ".point"])
async def test_an_overwritten_object_stops_prune_and_stays_locked(make_site, kind):
    site = make_site()
    first, second = await site.two_points()
    store = site.host.store
    name = [each.name for each in store.list("") if each.name.endswith(kind)][-1]
    good = store.get(name)
    store.put(name, bytes(len(good)))
    site.now += 25 * DAY
    with pytest.raises(DamagedError, match=f"{name} was overwritten"):
        await prune(site.pruner, LAST)
    assert not site.unlocked()
    store.put(name, good)
    assert (await prune(site.pruner, LAST)).forgotten == (first.point,)
    assert await restored(site.pruner, second.point) == second.image.blocks


async def test_a_missing_object_is_never_called_locked(make_site):
    site = make_site()
    site.lock_by_default("", 0)
    await site.two_points()
    site.s3.delete_object(**site.address(next(v for v in site.versions() if "pack" in v["Key"])))
    site.lock_by_default("COMPLIANCE", 30)
    for _ in range(2):
        with pytest.raises(DamagedError, match="not locked"):
            await prune(site.pruner, Keep())
    assert not site.unlocked(29)


async def test_freed_is_what_the_bucket_got_back(make_site):
    site = make_site("")
    blind = site.pruner_without("GetBucketVersioning")
    for status, pruner in (
        ("", site.pruner),
        ("Enabled", site.pruner),
        ("Enabled", blind),
        ("Suspended", site.pruner),
    ):
        if status:
            site.s3.put_bucket_versioning(
                Bucket=site.bucket, VersioningConfiguration={"Status": status}
            )
        await site.two_points()
        await forget(pruner, [point.id for point in await pruner.points()][:-1])
        before = sum(each["Size"] for each in site.versions())
        done, after = await prune(pruner, Keep()), site.versions()
        assert done.freed == before - sum(each["Size"] for each in after)
        assert (bool(done.freed), bool(done.retained)) == (status != "Enabled", bool(status))
        if pruner is not blind:
            assert done.retained == sum(each["Size"] for each in after if not each["IsLatest"])
        assert done.locked_until is None


async def test_versions_are_listed_across_pages(make_site):
    site = make_site()
    store = site.pruner.store
    for name in ("backups/a b+%", "backups/c"):
        for size in (1, 2, 3):
            site.host.store.put(name, bytes(size))
    store.delete(["backups/c"])
    store._client.meta.events.register(
        "provide-client-params.s3.ListObjectVersions", lambda params, **_: params.update(MaxKeys=2)
    )
    sizes = {name: [each.size_bytes for each in some] for name, some in store.versions().items()}
    assert sizes == {"backups/a b+%": [1, 2, 3], "backups/c": [1, 2, 3, 0]}
    assert [each[:2] for each in PastStore(store, site.now + DAY).list("")] == [
        ("backups/a b+%", 3)
    ]


def test_commands_restore_a_target_that_was_overwritten_and_emptied(make_site, tmp_path, capsys):
    site = make_site()
    _, second = trio.run(site.two_points)
    (key := tmp_path / "key").write_text(KEY.text)

    def backup(verb, *more, status=0):
        where = ["--key-file", str(key), "--endpoint", site.minio.admin.endpoint]
        assert main(["backup", verb, site.url, *more, *where]) == status
        return "".join(capsys.readouterr())

    site.pruner_without("PutObjectRetention")
    assert "not renewed" in backup("prune")
    assert "not locked" in backup("prune", "--require-lock", status=1)
    site.log_in(site.policies[1])
    assert "Forgot" not in backup("prune", "--keep-last=1", "--keep-within=1d")
    said = backup("prune", "--keep-last=1", "--require-lock")
    assert re.search(r"Freed 0.*old versions.*locked until", said, re.S)

    good = int(time.time()) + 1
    wait_for(lambda: time.time() > good + 0.01, 60, "the next second")
    names = [each.name for each in site.host.store.list("")]
    for name in names:
        site.host.store.put(name, b'{"format": 99}')
    site.pruner.store.delete(names[::2])
    as_of = f"--as-of={datetime.fromtimestamp(good, UTC).isoformat()}"
    assert backup("list", "--ids", as_of).split() == [second.point.id]
    assert "1 of 1 points are intact" in backup("verify", as_of)
    backup("restore", "vm", "--file", str(tmp_path / "vm.raw"), as_of)
    assert (tmp_path / "vm.raw").read_bytes() == trio.run(second.image.read, 0, DISK.size)


async def test_a_host_that_only_adds_resumes_and_all_attempts_are_locked(make_site, monkeypatch):
    async def fail(point):
        raise UnreachableError("the line is down")

    site, image = make_site(), Blocks(2 << 20, dict.fromkeys(range(300), b"a" * BLOCK))
    with monkeypatch.context() as patch:
        patch.setattr(site.host, "commit", fail)
        with pytest.raises(UnreachableError):
            await back_up(site.host, image)
    await prune(site.pruner, LAST)
    point, _ = await back_up(site.host, image)
    site.now += 100 * DAY
    await prune(site.pruner, LAST, abandoned_after_s=-60)
    (pack,) = [each["Key"] for each in site.versions() if "/pack-" in each["Key"]]
    assert point.id not in pack
    assert not site.unlocked() & {each.name for each in site.host.store.list("")}
    assert await restored(site.host, point) == image.blocks

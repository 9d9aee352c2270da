"""`sheepctl backup` to a real S3 server, under faults: every listed point restores exactly.

Faults are tied to requests, which a proxy sees, so a seed names the same moments on any machine.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from random import Random
from threading import Event

import pytest
import trio

from e2e import forked
from e2e.soak import SOAK, in_soak
from fakes.s3_proxy import FULL, SLOW_DOWN, Fault, S3Proxy
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.backup.targets import restoring, targets
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.s3 import S3Store

pytestmark = in_soak
forked.preload("sheepctl.commands.backup", "sheepfs.admin.backup.targets.s3")

SIZE = (9 << 20) + 512
"""Two packs."""
WAIT_S = 240
ROUNDS = 8 if SOAK else 1
BACK_UP = ("run", "offsite", "vm")
PRUNE = ("prune", "offsite", "--keep-last", "1")
BACKUP_WRITES = 4
"""At least: the marker, a pack, a page of the index and the manifest."""
PRUNE_DELETES = 2
"""At least: markers, then data."""
REQUESTS = 8
"""At least, of an increment or a prune."""


class Site:
    """A disk that changes, its target behind the proxy, and what each point has to hold."""

    def __init__(self, mounted, server, proxy, directory):
        self.mounted, self.server, self.proxy = mounted, server, proxy
        self.url, self.key = server.new_url(), str(directory / "key")
        self.store = S3Store(self.url, server.admin)
        self.restored = directory / "restored.raw"
        self.random = Random(0)
        self.contents = bytearray(self.random.randbytes(SIZE))
        self.expected: dict[str, bytes] = {}
        self.disk = mounted.create("vm", str(SIZE))
        self._write([(0, SIZE)])

    def _write(self, ranges):
        with self.disk.open("r+b") as file:
            for start, end in ranges:
                file.seek(start)
                file.write(self.contents[start:end])
            file.flush()
            os.fsync(file.fileno())

    def change(self):
        ranges = []
        for length in (1, 4096, 70_000, 600_000):
            start = self.random.randrange(SIZE - length)
            self.contents[start : start + length] = self.random.randbytes(length)
            ranges.append((start, start + length))
        self._write(ranges)

    def run(self, arguments, access=None, **options):
        environment = {name: text for name, text in os.environ.items() if name[:4] != "AWS_"}
        if access:
            arguments += ("--key-file", self.key, "--endpoint", self.proxy.endpoint)
            environment["AWS_ACCESS_KEY_ID"] = access.access_key
            environment["AWS_SECRET_ACCESS_KEY"] = access.secret_key
        line = [*self.mounted.cluster.options, "backup", *arguments]
        return forked.sheepctl(line, WAIT_S, None, environment, **options)

    def backup(self, *arguments, access=None, status=0):
        """Run `sheepctl backup`; return its output, or if it is to fail its complaint."""
        done = self.run(arguments, access)
        assert done.returncode == status, done
        assert "Traceback" not in done.stderr
        assert (access or self.server.admin).secret_key not in done.stdout + done.stderr
        return done.stderr if status else done.stdout

    def back_up(self):
        """Back up a new state, and return its point's id."""
        self.change()
        (point,) = json.loads(self.backup(*BACK_UP, "--json"))["done"]
        self.expected[point["id"]] = bytes(self.contents)
        return point["id"]

    def kill(self, command, number, last_act):
        """Kill a command at its n-th write or delete; `last_act` decides that request's fate."""
        counter, victim = itertools.count(1), SimpleQueue()

        def rule(request):
            if not request.changes or next(counter) != number:
                return None
            victim.get(timeout=WAIT_S).kill()
            return last_act(request)

        self.proxy.rule = rule
        done = self.run(command, started=victim.put)
        assert done.returncode == -signal.SIGKILL, done
        self.calm()

    @contextmanager
    def held(self, work, number):
        """Call `work` in a thread, with its n-th request held back for as long as the block."""
        counter, arrived, released = itertools.count(1), Event(), Event()

        def rule(_):
            if next(counter) == number:
                arrived.set()
                released.wait(WAIT_S)

        self.proxy.rule = rule
        with ThreadPoolExecutor() as pool:
            done = pool.submit(work)
            try:
                wait_for(lambda: arrived.is_set() or done.done(), WAIT_S, f"request {number}")
                yield
            finally:
                released.set()
            done.result()
        assert arrived.is_set()
        self.calm()

    def calm(self):
        """End the faults, once the server has all that was sent."""
        wait_for(lambda: not self.proxy.connections, WAIT_S, "the last requests")
        self.proxy.fail_next()

    def restorable(self):
        """Return the ids of all listed points, having restored each. New ones hold the present.

        In this process, since a command for each would take most of the tests' time.
        """

        async def restore_all():
            key = await targets.read_key(self.key)
            repository = Repository(self.store, key)
            points = await repository.points()
            assert len(points) == len((await repository.listing()).finished)
            for point in points:
                await restoring.to_file(repository, point, str(self.restored), force=True)
                self.assert_holds(self.restored, point.id)
            return [point.id for point in points]

        return trio.run(restore_all)

    def assert_holds(self, file: Path, point: str):
        is_same = file.read_bytes() == self.expected.setdefault(point, bytes(self.contents))
        assert is_same, f"point {point} restores to something else"


@pytest.fixture(scope="module")
def shared_site(s3_server, shared_cluster, tmp_path_factory):
    with S3Proxy(s3_server.port) as proxy:
        site = Site(shared_cluster, s3_server, proxy, tmp_path_factory.mktemp("site"))
        with closing(site.store):
            site.backup("target", "add", "offsite", site.url, access=s3_server.admin)
            site.back_up()
            yield site


@pytest.fixture
def site(shared_site, request):
    """The module's site, with at least one point."""
    shared_site.calm()
    shared_site.random.seed(request.node.name)
    return shared_site


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_killed_backup_harms_no_point(site, seed):
    random, listed = site.random, site.restorable()
    for number in random.sample(range(1, BACKUP_WRITES + 1), BACKUP_WRITES):
        site.change()
        fate = random.choice((None, Fault.RESET))
        site.kill(BACK_UP, number, lambda _, fate=fate: fate)
        before, listed = listed, site.restorable()
        assert listed[: len(before)] == before
    assert [*listed, site.back_up()] == site.restorable()


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_killed_prune_harms_no_point_and_the_next_one_finishes(site, seed):
    def delete_some(request):
        names = [key.split("/", 1)[1] for key in request.keys]
        site.store.delete(site.random.sample(names, len(names) // 2))
        return Fault.RESET

    for number in site.random.sample(range(1, PRUNE_DELETES + 1), PRUNE_DELETES):
        newest = site.back_up()
        site.kill(PRUNE, number, delete_some)
        assert site.restorable()[-1] == newest
    site.change()
    site.backup(*BACK_UP, "--full")
    site.backup(*PRUNE, "--abandoned-after", "0")
    (only,) = site.restorable()
    left = [each.name for each in site.store.list("") if "/" in each.name and only not in each.name]
    # A run keeps its own catalogue and the one before.
    assert [name.split(".")[0] for name in left] == ["backups/catalogue"] * 2


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_backup_and_prune_run_in_the_middle_of_each_other(site, seed):
    site.back_up()
    with site.held(lambda: site.backup(*PRUNE), site.random.randint(3, REQUESTS)):
        newest = site.back_up()
    listed = site.restorable()
    assert listed[-1] == newest
    # Even the point that the backup builds on goes.
    with site.held(site.back_up, site.random.randint(3, REQUESTS)):
        site.backup("forget", "offsite", *listed)
        site.backup("prune", "offsite")
    (only,) = site.restorable()
    assert only not in listed


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_commands_outlast_503s_resets_and_short_reads(site, seed):
    faults, failed = itertools.cycle([SLOW_DOWN, Fault.SHORT, Fault.RESET, Fault.LOST_REPLY]), set()

    def fail_every_other_try(request):
        failed.symmetric_difference_update({which := (request.method, request.path)})
        return next(faults) if which in failed else None

    for _ in range(seed):
        next(faults)
    site.proxy.rule = fail_every_other_try
    newest = site.back_up()
    site.backup(*PRUNE)
    site.backup("restore", "offsite", "vm", "--name", f"copy{seed}")
    wait_for((copy := site.mounted.path / f"copy{seed}.raw").exists, WAIT_S, "the restored disk")
    site.assert_holds(copy, newest)
    assert site.restorable() == [newest]


def test_a_full_target_fails_the_backup_and_can_still_be_pruned(site):
    newest, writes = site.back_up(), itertools.count()
    listed = site.restorable()
    site.proxy.rule = lambda request: FULL if request.method == "PUT" and next(writes) > 1 else None
    site.change()
    assert "the target is full" in site.backup(*BACK_UP, "--full", status=1)
    assert site.restorable() == listed
    site.backup(*PRUNE)
    site.calm()
    assert [newest, site.back_up()] == site.restorable()


def test_credentials_that_cannot_delete_back_up_but_do_not_prune(site):
    appender, before = site.server.appender, site.restorable()
    site.change()
    site.backup("run", site.url, "vm", access=appender)
    complaint = site.backup("prune", site.url, "--keep-last", "1", access=appender, status=1)
    assert "cannot delete" in complaint
    assert site.restorable()[:-1] == before

"""A cluster on which tests interrupt transfers and restores."""

from __future__ import annotations

import os
import signal
from queue import SimpleQueue
from random import Random
from threading import Lock

import pytest

from e2e import forked
from fakes.s3_proxy import S3Proxy, error
from sheepctl.quickstart.processes import wait_for

MIB = 1 << 20
SIZE = 2048 * MIB
WAIT_S = 900
FAULTS = ("kill", "interrupt", "s3", "kill", "etcd", "kill", "terminate", "s3", "interrupt", "kill")
SIGNALS = {"kill": signal.SIGKILL, "interrupt": signal.SIGINT, "terminate": signal.SIGTERM}
GONE = error(404, "NoServer")
"""As from a gateway without its server. A 503 would be retried for a minute first."""


class Site:
    """A disk that does not compress, and a target on a line that counts the bytes."""

    def __init__(self, mounted, proxy):
        self.mounted, self.proxy, self.random = mounted, proxy, Random(0)
        self.environment = {name: text for name, text in os.environ.items() if name[:4] != "AWS_"}
        self.disk = mounted.create("vm", str(SIZE))
        self.write(range(0, SIZE, MIB), MIB)

    def write(self, offsets, length):
        with self.disk.open("r+b", buffering=0) as file:
            for offset in offsets:
                os.pwrite(file.fileno(), os.urandom(length), offset)
            os.fsync(file.fileno())

    def run(self, *arguments, **options):
        line = [*self.mounted.cluster.options, "backup", *map(str, arguments)]
        done = forked.sheepctl(line, WAIT_S, None, self.environment, **options)
        assert "Traceback" not in done.stderr, done
        wait_for(lambda: not self.proxy.connections, WAIT_S, "the last requests")
        self.proxy.fail_next()
        return done

    def interrupt(self, command, fault):
        """Run a command until it has moved a twelfth of the data."""
        cluster, victim, once = self.mounted.cluster, SimpleQueue(), Lock()
        start = self.proxy.moved_bytes

        def rule(_request):
            moved = self.proxy.moved_bytes - start
            if fault == "etcd" and moved > SIZE / 24 and once.acquire(blocking=False):
                cluster.etcd.kill()  # Data flows without it, so later S3 fails as well.
            if moved < SIZE / 12:
                return None
            if fault in SIGNALS and once.acquire(blocking=False):
                os.kill(victim.get(timeout=WAIT_S).pid, SIGNALS[fault])
            return None if fault in SIGNALS else GONE

        self.proxy.rule = rule
        done = self.run(*command, started=victim.put)
        assert done.returncode, done
        assert self.proxy.moved_bytes - start > SIZE / 24, done
        if fault == "etcd":
            cluster.start_etcd()

    def ratio(self, *command, between=lambda: None):
        """Return the bytes on the line, both ways, for each byte of the disk."""
        start = self.proxy.moved_bytes
        for fault in FAULTS:
            self.interrupt(command, fault)
            between()
        done = self.run(*command)
        assert not done.returncode, done
        ratio = (self.proxy.moved_bytes - start) / SIZE
        print(f"backup {' '.join(map(str, command))}: {ratio:.3f} times the data")
        return ratio


@pytest.fixture(scope="module")
def site(s3_server, shared_cluster, tmp_path_factory):
    with S3Proxy(s3_server.port) as proxy:
        site, key = Site(shared_cluster, proxy), tmp_path_factory.mktemp("site") / "key"
        site.environment["AWS_ACCESS_KEY_ID"] = s3_server.admin.access_key
        site.environment["AWS_SECRET_ACCESS_KEY"] = s3_server.admin.secret_key
        where = s3_server.new_url(), "--key-file", key, "--endpoint", proxy.endpoint
        assert not site.run("target", "add", "offsite", *where).returncode
        yield site

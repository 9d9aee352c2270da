"""A real S3 server for benchmarks and tests: SeaweedFS on free loopback ports."""

from __future__ import annotations

import itertools
import json
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from sheepctl.quickstart.processes import StartError
from sheepfs.admin.backup.targets.store import S3Access

WEED = Path(__file__).parents[2] / ".cache/seaweedfs/bin/weed"
BUCKET = "backups"
START_S = 120.0
OPTIONS = (
    "-dir=. -ip=127.0.0.1 -master.telemetry=false -master.peers=none "
    "-master.volumeSizeLimitMB=256 -volume.max=1000 -volume.minFreeSpace=0 "
    "-filer.localSocket=filer.sock -s3 -s3.config=keys.json -s3.localSocket=s3.sock "
    "-s3.port.iceberg=0"
)
ADMIN = S3Access("", "us-east-1", "ADMINACCESSKEY", "admin-secret-0123456789")
APPENDER = S3Access("", "us-east-1", "APPENDERACCESSKEY", "appender-secret-0123456789")


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def _identity(name: str, access: S3Access, *actions: str) -> dict[str, object]:
    keys = {"accessKey": access.access_key, "secretKey": access.secret_key}
    return {"name": name, "credentials": [keys], "actions": actions}


class S3Server:
    """SeaweedFS with one bucket.

    Attributes:
        admin: credentials that may do anything.
        appender: credentials that may read, list and write. The tests' proxy denies deleting.
            SeaweedFS 4.18 cannot enforce that: its right to write includes deleting, and a bucket
            policy that denies s3:DeleteObject does not stop DeleteObjects.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self._ports: list[int] = []
        self._numbers = itertools.count()

    def new_url(self) -> str:
        """Return the URL of a prefix that nothing has used."""
        return f"s3://{BUCKET}/target{next(self._numbers)}"

    def start(self) -> None:
        """Start it, and wait until it serves. Uploads may stall until it has run for 15 s."""
        # Another process may take a free port before the server binds it.
        for _ in range(3):
            self._launch()
            if self._wait():
                return
            self.stop()
        raise StartError(f"SeaweedFS did not start:\n{self._log()}")

    def _launch(self) -> None:
        data = self._directory / f"data{next(self._numbers)}"
        data.mkdir(parents=True)
        identities = [
            _identity("admin", ADMIN, "Admin", "Read", "Write", "List"),
            _identity("appender", APPENDER, "Read", "Write", "List"),
        ]
        (data / "keys.json").write_text(json.dumps({"identities": identities}))
        services = itertools.product(("master", "volume", "filer", "s3"), ("port", "port.grpc"))
        ports = dict(zip(map(".".join, services), _free_ports(8), strict=True))
        self._ports = list(ports.values())
        self.port = ports["s3.port"]
        self.admin = replace(ADMIN, endpoint=f"http://127.0.0.1:{self.port}")
        self.appender = replace(APPENDER, endpoint=self.admin.endpoint)
        options = [*OPTIONS.split(), *(f"-{name}={port}" for name, port in ports.items())]
        # It dies with this process, even if that is killed.
        command = ["setpriv", "--pdeathsig=KILL", str(WEED), "-logtostderr", "server", *options]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command,
                cwd=data,
                env={"PATH": "/usr/bin:/bin", "HOME": str(data), "TMPDIR": str(data)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _wait(self) -> bool:
        """Wait until the bucket takes an object; false if the server ends first."""
        assert self._process is not None
        client = botocore.session.Session().create_client(
            "s3",
            ADMIN.region,
            endpoint_url=self.admin.endpoint,
            aws_access_key_id=ADMIN.access_key,
            aws_secret_access_key=ADMIN.secret_key,
            config=Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"),
        )
        deadline = time.monotonic() + START_S
        with closing(client):
            while self._process.poll() is None:
                try:
                    if not client.list_buckets()["Buckets"]:
                        client.create_bucket(Bucket=BUCKET)
                    client.put_object(Bucket=BUCKET, Key="ready", Body=bytes(65536))
                except (BotoCoreError, ClientError) as error:
                    if time.monotonic() > deadline:
                        self.stop()
                        raise StartError(f"SeaweedFS does not serve:\n{self._log()}") from error
                    time.sleep(0.05)
                else:
                    return True
        return False

    def _log(self) -> str:
        return (self._directory / "log").read_text(errors="replace")[-3000:]

    def stop(self) -> None:
        """End it at once; no error if it is not running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            # It has no option for where these go.
            for port in self._ports:
                for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                    path.unlink(missing_ok=True)

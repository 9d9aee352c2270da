"""A real MinIO on loopback, for what SeaweedFS does not enforce: locks and policies."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from benchmarks.seaweedfs import ADMIN, START_S, _free_ports
from sheepctl.quickstart.processes import wait_for

MINIO = Path(__file__).parents[2] / ".cache/minio/bin/minio"


class Minio:
    """Clients of the server, with all rights."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.admin = replace(ADMIN, endpoint=f"http://127.0.0.1:{port}")
        self._session = botocore.session.Session()
        self.s3 = self._client("s3")

    def _client(self, service: str):
        return self._session.create_client(
            service,
            ADMIN.region,
            endpoint_url=self.admin.endpoint,
            aws_access_key_id=ADMIN.access_key,
            aws_secret_access_key=ADMIN.secret_key,
            config=Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"),
        )

    def credentials(self, policy: dict) -> dict[str, str]:
        """Return the environment of a user who may do only what a policy allows."""
        with closing(self._client("sts")) as sts:
            keys = sts.assume_role(
                RoleArn="arn:minio:iam:::role/any",
                RoleSessionName="test",
                Policy=json.dumps(policy),
            )["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": keys["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": keys["SecretAccessKey"],
            "AWS_SESSION_TOKEN": keys["SessionToken"],
        }

    def wait(self, process: subprocess.Popen) -> bool:
        """Wait until it serves; false if it ends first."""

        def is_settled() -> bool:
            try:
                self.s3.list_buckets()
            except (BotoCoreError, ClientError):
                return process.poll() is not None
            return True

        wait_for(is_settled, START_S, "MinIO")
        return process.poll() is None


@contextmanager
def running_minio(directory: Path) -> Iterator[Minio]:
    environment = {
        "PATH": "/usr/bin:/bin",
        "HOME": str(directory),
        "MINIO_ROOT_USER": ADMIN.access_key,
        "MINIO_ROOT_PASSWORD": ADMIN.secret_key,
        "MINIO_BROWSER": "off",
        # Or it would ask its maker's server.
        "MINIO_UPDATE": "off",
        # Or it would set gigabytes of buffers aside.
        "MINIO_CI_CD": "on",
    }
    # Another process may take a free port before the server binds it.
    for port in _free_ports(3):
        command = ["setpriv", "--pdeathsig=KILL", MINIO, "server", "--quiet"]
        command += [f"--address=127.0.0.1:{port}", directory / "data"]
        server = Minio(port)
        with subprocess.Popen(command, env=environment) as process, closing(server.s3):
            try:
                if server.wait(process):
                    yield server
                    return
            finally:
                process.kill()
    raise AssertionError("MinIO did not start")

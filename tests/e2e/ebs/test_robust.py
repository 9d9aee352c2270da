"""What strangers send, and a service that is killed."""

from __future__ import annotations

import socket
import threading
import time
from pathlib import Path

import pytest

from e2e.ebs.conftest import Ebs
from e2e.soak import in_soak, slow
from sheepctl.quickstart.processes import wait_for

pytestmark = slow

MIB = 1 << 20
HEADERS = b"POST / HTTP/1.1\r\nHost: x\r\n"


def memory_of(pid: int | None) -> int:
    """Bytes that a process has in memory."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) << 10
    raise AssertionError(f"no VmRSS of {pid}")


def talk(ebs: Ebs, data: bytes) -> bytes:
    """Send bytes, as far as they are taken, and give what comes."""
    host, port = ebs.mounted.cluster.address("ebs").split(":")
    answer = b""
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        try:
            connection.sendall(data)
            while b"</Response>" not in answer and (piece := connection.recv(65536)):
                answer += piece
        except OSError:
            pass  # The server had enough.
    return answer


CHUNKED = HEADERS + b"Transfer-Encoding: chunked\r\n\r\n"
CHUNK = b"10000\r\n" + b"x" * 65536 + b"\r\n"
STRANGE = {
    "unsigned": (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"MissingAuthenticationToken"),
    "path": (b"DELETE /x/../y HTTP/1.1\r\nHost: x\r\n\r\n", b"MissingAuthenticationToken"),
    "basic": (HEADERS + b"Authorization: Basic eDp5\r\n\r\n", b"IncompleteSignature"),
    "large": (HEADERS + b"Content-Length: 200000\r\n\r\n" + b"x" * 200_000, b"EntityTooLarge"),
    "chunks": (CHUNKED + 9 * CHUNK + b"0\r\n\r\n", b"EntityTooLarge"),
    "endless": (HEADERS + b"Content-Length: 99999999\r\n\r\n" + b"x" * 4 * MIB, b""),
    "websocket": (
        b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
        b"403",
    ),
    "h2c": (
        b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: h2c\r\nConnection: Upgrade, HTTP2-Settings\r\n"
        b"HTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n",
        b"101",
    ),
    "header": (b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"x" * MIB, b""),
    "http2": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0" * 100, b""),
    "tls": (b"\x16\x03\x01\x02\x00\x01" + b"\0" * 600, b""),
    "lines": (b"\r\n" * 50_000, b""),
}


@pytest.mark.parametrize("what", STRANGE)
def test_strangers_get_plain_errors(ebs: Ebs, what: str) -> None:
    data, expected = STRANGE[what]
    assert expected in talk(ebs, data)
    assert ebs.client("sts").get_caller_identity()["Account"]
    assert "Traceback" not in ebs.mounted.cluster.ebs.log.read_text()


@in_soak
def test_memory_stays_flat_whatever_comes(ebs: Ebs) -> None:
    pid = ebs.mounted.cluster.ebs.pid
    flood = HEADERS + b"Content-Length: 99999999\r\n\r\n" + b"x" * (4 * MIB)
    for _ in range(20):
        talk(ebs, flood)
    before = memory_of(pid)
    for _ in range(100):
        talk(ebs, flood)
    host, port = ebs.mounted.cluster.address("ebs").split(":")
    idle = [socket.create_connection((host, int(port))) for _ in range(300)]
    for connection in idle:
        connection.sendall(HEADERS + b"X: " + b"x" * 8000)
    ec2 = ebs.client()
    for _ in range(50):
        ec2.describe_volumes()
    assert memory_of(pid) - before < 40 * MIB
    for connection in idle:
        connection.close()
    assert pid == ebs.mounted.cluster.ebs.pid


@in_soak
def test_a_killed_service_makes_each_volume_once(ebs: Ebs) -> None:
    ec2, run = ebs.client(), ebs.mounted.cluster.sheepctl
    before = len(run("vdi", "list", "--names").stdout.splitlines())
    snapshot = ec2.create_snapshot(
        VolumeId=ec2.create_volume(AvailabilityZone="us-east-1a", Size=1)["VolumeId"]
    )["SnapshotId"]
    ids = []
    done = threading.Event()

    def create() -> None:
        for number in range(12):
            made = ec2.create_volume(
                AvailabilityZone="us-east-1a", SnapshotId=snapshot, Size=2, ClientToken=f"k{number}"
            )
            ids.append((made["VolumeId"], made["Size"]))
        done.set()

    thread = threading.Thread(target=create, daemon=True)
    thread.start()
    for count in (2, 5, 8):
        wait_for(lambda count=count: len(ids) >= count, 60, f"{count} volumes")  # type: ignore[misc]
        time.sleep(0.03)  # into the next one
        ebs.mounted.cluster.ebs.kill()
        ebs.start()
    assert done.wait(120)
    assert len(set(ids)) == 12
    assert {size for _, size in ids} == {2}
    names = run("vdi", "list", "--names").stdout.splitlines()
    assert len(names) == before + 13
    run("cluster", "check", timeout_s=120)

"""Two alert services beside a real cluster, while a daemon, the sender and etcd are killed.

A loaded machine may cause alerts of its own, so
tests/unit/sheepfs/admin/services/test_alert_service.py does the counting.
"""

import json
import shutil
import sys
from contextlib import suppress

import pytest

from e2e.mounted_cluster import QuickCluster
from e2e.soak import in_soak
from fakes.alert_receivers import mail_server, webhook
from fakes.etcd_process import free_ports
from sheepctl.quickstart.local_cluster import direct_opener
from sheepctl.quickstart.processes import ManagedProcess, wait_for

pytestmark = in_soak

SECRET = "hunter2"
DEADLINE_S = 120
# For its greeting, smtplib would ask a name server for this host's name.
SHEEPCTL = (
    "import socket; socket.getfqdn = lambda *_: 'host.test'\n"
    "from sheepctl.__main__ import run; run()"
)


@pytest.fixture
def cluster(tmp_path):
    if not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    cluster = QuickCluster(tmp_path / "data", node_count=1, secure=True)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.destroy()


@pytest.fixture
def services(cluster, tmp_path):
    serve = [sys.executable, "-c", SHEEPCTL, *cluster.options, "alert", "serve", "-v", "--delay=1"]
    found = [
        ManagedProcess(
            name, tmp_path, serve, {"STATE_DIRECTORY": str(tmp_path / name), "no_proxy": "*"}
        )
        for name in ("first", "second")
    ]
    yield found
    for service in found:
        service.kill()
        print(service.last_words(40))


def listed(cluster):
    return json.loads(cluster.sheepctl("alert", "list", "--json").stdout)


def expect(servers, title, text=""):
    """Wait until each server has such a message, then forget all up to it."""
    for server in servers:

        def has_arrived(server=server):
            while server.messages:
                got_title, body = server.messages.pop(0)
                if got_title.startswith(f"[sheepfs default] {title}") and text in body:
                    return True
            return False

        wait_for(has_arrived, DEADLINE_S, f"the message {title!r}")


def test_a_finding_and_its_mute_reach_the_metrics(cluster, tmp_path):
    def is_shown():
        url = f"http://{address}/metrics"
        with suppress(OSError), direct_opener().open(url, timeout=DEADLINE_S) as page:
            return wanted in page.read().decode()
        return False

    wanted = '{code="node-down",subject="1",level="degraded",follows="0",muted="1"} 1'
    address = f"127.0.0.1:{free_ports(1)[0]}"
    serve = [
        sys.executable,
        "-c",
        SHEEPCTL,
        *cluster.options,
        "alert",
        "serve",
        "--metrics",
        address,
    ]
    service = ManagedProcess("service", tmp_path, serve, {})
    cluster.nodes[1].kill()
    cluster.sheepctl("alert", "mute", "node-down", "1", "--for", "1h")
    service.start()
    try:
        wait_for(is_shown, DEADLINE_S, "the metric")
    finally:
        service.kill()
        print(service.last_words(40))


def test_alerts_outlast_a_daemon_the_sender_and_etcd(cluster, services, tmp_path):
    first, second = services
    with webhook() as hook, mail_server() as mail:
        cluster.sheepctl("alert", "add", f"http://{hook.address}/{SECRET}")
        to = "from=a@mail.test&to=b@mail.test"
        cluster.sheepctl("alert", "add", f"mailto://me:{SECRET}@{mail.address}?{to}")
        hook.status = 503
        cluster.nodes[1].kill()
        for service in services:
            service.start()
            wait_for((tmp_path / service.name / "default.json").exists, DEADLINE_S, "its start")
        expect([mail], "health is", "node 1 at")
        wait_for(lambda: "503" in listed(cluster)["receivers"][1]["error"], DEADLINE_S, "the error")

        monitor = tmp_path / "monitor"
        cluster.sheepctl("identity", "issue", "monitor", "wall", "--to", str(monitor))
        seen = cluster.sheepctl("alert", "list", "--json", "--identity", str(monitor))
        assert json.loads(seen.stdout)["receivers"] is None
        assert json.loads(seen.stdout)["alerts"][0]["key"] == "health"

        # The successor delivers what the sender could not.
        first.kill()
        hook.status = 200
        expect([hook], "health is", "node 1 at")

        # It starts again without etcd, and knows the receivers from its file.
        cluster.etcd.kill()
        second.kill()
        second.start()
        expect([hook, mail], "etcd is unavailable", "Remedy: start a majority")
        cluster.start_etcd()
        expect([hook, mail], "resolved: etcd is unavailable")

        assert second.stop(60)
    assert SECRET not in first.log.read_text() + second.log.read_text()

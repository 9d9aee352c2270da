"""`sheepctl alert`, with a webhook and a mail server on loopback."""

import io
import logging
import socket

import pytest

from fakes.alert_receivers import mail_server, private_tls, webhook
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.admin.health.alerts import delivery, status
from sheepfs.admin.health.alerts.ledger import Alert, Ledger
from sheepfs.admin.health.alerts.receivers import ReceiverRecord
from sheepfs.metadata.etcd_errors import DeniedError

SECRET = "hunter2"
ALERT = Alert("health", "health is down", "node 1 is down", "start node 1", "", 1, 1e9)


@pytest.fixture(autouse=True)
def nothing_secret_is_logged(caplog, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    # For its greeting, smtplib would look up this host's name.
    monkeypatch.setattr(socket, "getfqdn", lambda *_: "host.test")
    caplog.set_level(logging.DEBUG)
    yield
    ours = [r for r in caplog.get_records("call") if reaches_root(logging.getLogger(r.name))]
    assert not [record for record in ours if SECRET in record.getMessage()]


def reaches_root(logger):
    return logger.parent is None or (logger.propagate and reaches_root(logger.parent))


def test_receivers_are_added_listed_and_removed(sheepctl, monkeypatch):
    assert "No receivers yet" in sheepctl.good("alert list").out
    assert "alert add" in sheepctl.bad(1, "alert test")
    done = sheepctl.good("alert add", f"http://127.0.0.1/{SECRET}")
    assert "systemctl enable --now sheepfs-alerts" in done.err
    sheepctl.put(status.service_key(KEYS, "x"), status.ServiceRecord("host1").encode())
    monkeypatch.setattr("sys.stdin", io.StringIO(f"json://127.0.0.1/?-t={SECRET}\n"))
    done = sheepctl.good("alert add - --json")
    assert (done.json["name"], done.err) == ("webhook-2", "")
    assert "webhook has this URL" in sheepctl.bad(1, "alert add", f"http://127.0.0.1/{SECRET}")
    assert "another name" in sheepctl.bad(1, "alert add http://127.0.0.1/b --name webhook")
    sheepctl.put(status.state_key(KEYS), Ledger(1, {"health": ALERT}).encode())
    shown = sheepctl.good("alert list").out
    assert "Remedy: start node 1" in shown
    assert "Sender: host1" in shown
    listed = sheepctl.good("alert list --json")
    assert [each["pending"] for each in listed.json["receivers"]] == [1, 1]
    assert SECRET not in shown + listed.out
    sheepctl.good("alert remove webhook")
    assert sheepctl.good("alert list --names").out == "webhook-2\n"
    assert "no receiver webhook" in sheepctl.bad(1, "alert remove webhook")


@pytest.mark.parametrize(
    "line",
    [
        f"add nothing://{SECRET}",
        f"add {SECRET}",
        f"add http://[{SECRET}",
        f"add mailto://:{SECRET}@",
        f"add json://127.0.0.1/?method={SECRET}",
        f"add http://127.0.0.1 --name http://127.0.0.1/{SECRET}",
        f"remove http://127.0.0.1/{SECRET}",
        f"test http://127.0.0.1/{SECRET}",
    ],
)
def test_a_refusal_does_not_quote_the_url(sheepctl, line):
    assert SECRET not in sheepctl.bad(2, f"alert {line}")


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("mailtos://me:pw@mail.test:587?to=ops@mail.test&pass=pw", "mailtos://mail.test"),
        ("https://hook.test/token?key=token", "https://hook.test"),
        ("slack://token/token/token", "slack://…"),
        ("mailto://me:p@ss/word@mail.test", "mailto://…"),
        ("mailto://me:p@ss?word@mail.test", "mailto://…"),
        ("mailto://me:p@ss#word@mail.test", "mailto://…"),
    ],
)
def test_only_what_is_certainly_a_host_is_shown(url, shown):
    record = ReceiverRecord("id", url)
    assert record.shown == shown
    assert url not in repr(record)


def test_a_webhook_gets_its_path_and_query_and_failures_are_explained(sheepctl):
    path = f"/a,b:c%2Fd/{SECRET}/?to=a%2Bb%26c&to=d&format={SECRET}"
    with webhook() as hook:
        sheepctl.good("alert add", f"http://{hook.address}{path}")
        assert sheepctl.good("alert test").out == "webhook: sent\n"
        assert (hook.paths, hook.messages[0][0]) == ([path], "[sheepfs test] test")
        for hook.status in (403, 302):
            done = sheepctl("alert test --json")
            assert done.code == 1
            assert done.json[0]["error"] == f"the server answered with HTTP status {hook.status}"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        sheepctl.good(f"alert add http://127.0.0.1:{closed.getsockname()[1]}/{SECRET} --name x")
        assert sheepctl("alert test x").out == "x: the connection was refused\n"


@pytest.mark.parametrize("store", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"])
def test_a_webhook_is_verified_with_the_host_s_ca_store(sheepctl, monkeypatch, tmp_path, store):
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    tls, authority = private_tls(tmp_path / "server")
    monkeypatch.setenv("SSL_CERT_FILE", str(private_tls(tmp_path / "other")[1]))
    with webhook(tls) as hook:
        for scheme in ("https", "jsons"):
            sheepctl.good(f"alert add {scheme}://{hook.address}/{SECRET}")
        assert sheepctl("alert test").out.count("certificate is not trusted") == 2
        monkeypatch.setenv(store, str(authority))
        assert sheepctl.good("alert test").out.count("sent") == 2


def test_mail_is_sent_and_a_refused_login_is_explained(sheepctl):
    with mail_server() as mail:
        url = f"mailto://me:{SECRET}@{mail.address}?from=a@mail.test&to=b@mail.test"
        sheepctl.good("alert add", url)
        assert sheepctl.good("alert test").out == "mail: sent\n"
        assert "This is a test" in mail.messages[0][1]
        mail.status = 535
        assert sheepctl("alert test").out == "mail: the mail server refused the login\n"


def test_a_silent_server_is_given_up(sheepctl, monkeypatch):
    monkeypatch.setattr(delivery, "TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        sheepctl.good(f"alert add http://127.0.0.1:{silent.getsockname()[1]}")
        assert sheepctl("alert test").out == "webhook: no answer within 0.2 s\n"


def test_a_role_without_secrets_sees_the_alerts(sheepctl, monkeypatch):
    list_keys = FakeEtcd.list

    async def limited(self, prefix):
        if not prefix.startswith(KEYS.root):
            raise DeniedError("permission denied")
        return await list_keys(self, prefix)

    monkeypatch.setattr(FakeEtcd, "list", limited)
    sheepctl.put(status.state_key(KEYS), Ledger(1, {"health": ALERT}).encode())
    listed = sheepctl.good("alert list --json").json
    assert (listed["receivers"], listed["alerts"][0]["key"]) == (None, "health")


def test_an_export_has_the_open_alerts_but_no_receivers(sheepctl, tmp_path):
    sheepctl.good("alert add", f"http://127.0.0.1/{SECRET}")
    sheepctl.put(status.state_key(KEYS), Ledger(1, {"health": ALERT}).encode())
    sheepctl.good(f"metadata export {tmp_path}/export")
    assert SECRET not in (tmp_path / "export").read_text()
    sheepctl.server.keys.clear()
    sheepctl.good(f"metadata import {tmp_path}/export")
    listed = sheepctl.good("alert list --json").json
    assert (listed["receivers"], len(listed["alerts"])) == ([], 1)

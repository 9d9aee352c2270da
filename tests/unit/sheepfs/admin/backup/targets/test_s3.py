"""The S3 store: its settings, and what it makes of a server that fails or refuses."""

from __future__ import annotations

import os
import socket
import ssl
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from e2e.soak import slow
from fakes.s3_proxy import FULL, SLOW_DOWN, WAIT_S, Fault, Reply, S3Proxy, error, not_deleted
from fakes.s3_server import ADMIN
from sheepfs.admin.backup.targets.s3 import S3Store, resolve_access
from sheepfs.admin.backup.targets.store import DeniedError, MissingError, S3Access
from sheepfs.core.errors import ClosedError, NoSpaceError, SheepError, UnreachableError, UsageError
from sheepfs.identity.authority import Authority

pytestmark = slow


DATA = bytes(range(256)) * 64


@pytest.fixture(autouse=True)
def no_aws_settings(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    # Even if the store did ask a metadata service, nothing would leave this host.
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1")


@pytest.fixture
def proxy(s3_server):
    with S3Proxy(s3_server.port) as proxy:
        yield proxy


@pytest.fixture
def connect(s3_server, proxy):
    """Return a function that makes a store behind the proxy; all have the same prefix."""
    url = s3_server.new_url()
    with ExitStack() as stack:
        yield lambda access=ADMIN, **options: stack.enter_context(
            closing(S3Store(url, proxy.access(access), **{"retry_s": WAIT_S, **options}))
        )


def test_every_request_outlasts_errors_resets_and_short_replies(connect, proxy):
    store = connect()
    for failures in (
        (SLOW_DOWN, Fault.RESET),
        (Reply(502, b"<html>Bad Gateway"), Fault.LOST_REPLY),
        (error(500, "InternalError"), Fault.SHORT),
    ):
        for request, expected in (
            (lambda: store.put("object", DATA), None),
            (lambda: store.get("object"), DATA),
            (lambda: store.get("object", 100, 5000), DATA[100:5100]),
            (lambda: [entry.name for entry in store.list("")], ["object"]),
            (lambda: store.delete(["object"]), None),
        ):
            proxy.fail_next(*failures)
            assert request() == expected
        assert not list(store.list(""))


@pytest.mark.parametrize("fault", [Fault.SHORT, Fault.STALLED])
def test_a_refusal_that_breaks_off_is_asked_for_again(connect, proxy, fault):
    store = connect(timeout_s=0.5)
    proxy.fail_next(fault)
    with pytest.raises(MissingError):
        store.get("absent")


def test_an_upload_that_is_damaged_on_its_way_is_sent_again(connect, proxy):
    store = connect()
    for data in (DATA, DATA * 600):
        proxy.fail_next(Fault.DAMAGED)
        store.put("object", data)
        assert store.get("object") == data
    assert [method for method, _ in proxy.seen] == ["PUT", "PUT", "GET"] * 2


def test_requests_carry_only_the_checksum_that_all_servers_know(connect, proxy):
    store, requests = connect(), []
    proxy.rule = requests.append
    store.put("object", DATA)
    store.delete(["object"])
    for request in requests:
        assert "content-md5" in request.headers["Authorization"]
        assert not [name for name in request.headers if "checksum" in name.lower()]


def test_a_server_that_ignores_or_cuts_a_range_yields_no_wrong_bytes(connect, proxy):
    store = connect()
    store.put("object", DATA)
    proxy.fail_next(Reply(200, DATA))
    assert store.get("object", 5, 10) == DATA[5:15]
    proxy.fail_next(Reply(206, DATA[5:8], {"Content-Range": f"bytes 5-7/{len(DATA)}"}))
    assert store.get("object", 5, 10) == DATA[5:15]


def test_a_listing_that_may_be_incomplete_is_an_error(connect, proxy):
    store = connect()
    for body in (b"<html/>", b"<R><IsTruncated>true</IsTruncated></R>"):
        proxy.fail_next(Reply(200, body))
        with pytest.raises(SheepError, match="listing"):
            list(store.list(""))


def test_a_short_listing_takes_one_request(connect, proxy):
    store = connect()
    store.put("a/b", DATA)
    assert store.list_few("a/") == list(store.list("a/"))
    more = b"<R><IsTruncated>true</IsTruncated><NextContinuationToken>x</NextContinuationToken></R>"
    proxy.fail_next(Reply(200, more))
    assert store.list_few("a/") is None


def test_deleting_heeds_each_object_s_error_and_servers_without_batches(connect, proxy, s3_server):
    store, appender = connect(), connect(s3_server.appender)
    for name in "abc":
        appender.put(name, DATA)
    with pytest.raises(DeniedError, match="cannot delete"):
        appender.delete(["a"])
    codes = iter(["InternalError", ""])
    proxy.rule = lambda request: not_deleted(request, code) if (code := next(codes)) else None
    store.delete(["a"])
    proxy.rule = lambda request: error(501, "NotImplemented") if request.method == "POST" else None
    with pytest.raises(DeniedError, match="cannot delete"):
        appender.delete(["b"])
    store.delete(["b", "never"])
    assert [entry.name for entry in store.list("")] == ["c"]


def test_refusals_are_explained_without_secrets(connect, proxy):
    store = connect(retry_s=0)
    quoted = f"key={ADMIN.access_key}/20261226 and {ADMIN.secret_key}"
    for reply, kind, words in (
        (FULL, NoSpaceError, "full"),
        (error(403, "QuotaExceeded"), NoSpaceError, "full"),
        (error(400, "XMinioAdminBucketQuotaExceeded"), NoSpaceError, "full"),
        (error(403, "RequestTimeTooSkewed"), DeniedError, "clock"),
        (error(403, "AccessDenied", quoted), DeniedError, "may not"),
        (error(400, "InvalidRegion", more="<Region>mars</Region>"), UsageError, "region is mars"),
        (Reply(404, b"no such page"), SheepError, "404"),
        (SLOW_DOWN, UnreachableError, "SlowDown"),
    ):
        proxy.fail_next(reply)
        with pytest.raises(SheepError, match=words) as caught:
            store.put("object", DATA)
        assert caught.type is kind
        shown = "".join(traceback.format_exception(caught.value))
        assert ADMIN.secret_key not in shown
        assert ADMIN.access_key not in shown


def test_the_real_server_s_refusals_are_explained_at_once(connect, proxy):
    with pytest.raises(DeniedError, match="secret key is wrong"):
        connect(replace(ADMIN, secret_key="other")).get("object")
    with pytest.raises(DeniedError, match="access key"):
        connect(replace(ADMIN, access_key="OTHER")).get("object")
    with closing(S3Store("s3://absent", proxy.access(ADMIN))) as store:
        for request in (lambda: list(store.list("")), lambda: store.get("object")):
            with pytest.raises(UsageError, match="no such bucket"):
                request()
    assert len(proxy.seen) == 4


def test_a_large_upload_that_is_refused_tells_why(s3_server):
    wrong = replace(s3_server.admin, secret_key="other")
    with closing(S3Store(s3_server.new_url(), wrong)) as store, pytest.raises(DeniedError):
        store.put("object", bytes(16 << 20))


@pytest.mark.parametrize(("listens", "words"), [(False, "refused"), (True, "[Tt]imeout")])
def test_retries_end_if_the_server_is_absent_or_silent(listens, words):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if listens:
            server.listen()
        access = replace(ADMIN, endpoint=f"http://127.0.0.1:{server.getsockname()[1]}")
        store = S3Store("s3://bucket", access, retry_s=0.1, timeout_s=0.1 if listens else WAIT_S)
        with closing(store), pytest.raises(UnreachableError, match=words):
            store.get("object")


@pytest.mark.parametrize("hangs", [False, True])
def test_close_ends_a_request_that_is_retried_or_hangs(connect, proxy, hangs):
    store = connect(retry_s=10 * WAIT_S, timeout_s=10 * WAIT_S)
    arrived, over = threading.Event(), threading.Event()

    def fail(_):
        arrived.set()
        over.wait(2 * WAIT_S if hangs else 0)
        return Fault.RESET

    proxy.rule = fail
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(store.get, "object")
        assert arrived.wait(WAIT_S)
        store.close()
        assert isinstance(reading.exception(WAIT_S), ClosedError)
        over.set()


def test_a_certificate_is_verified_with_the_given_ca(s3_server, proxy, tmp_path):
    authority, files = Authority.create("s3"), tmp_path / "identity"
    authority.issue("node-1", "s3", files, addresses=["127.0.0.1"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files / "identity.crt", files / "identity.key")
    with S3Proxy(s3_server.port, tls) as secure:
        access = secure.access(ADMIN)
        for settings, kind, words in (
            (replace(access, ca=authority.certificate), MissingError, "no such object"),
            (access, UsageError, "not trusted"),
            (replace(access, endpoint=f"https://127.0.0.1:{s3_server.port}"), UsageError, "TLS"),
        ):
            store = S3Store(s3_server.new_url(), settings)
            with closing(store), pytest.raises(kind, match=words):
                store.get("object")


def test_empty_settings_come_from_variables_then_files(monkeypatch, tmp_path):
    ca = Authority.create("s3").certificate
    (tmp_path / "ca").write_text(ca)
    (tmp_path / "credentials").write_text("[far]\naws_access_key_id=A\naws_secret_access_key=B")
    (tmp_path / "config").write_text(
        f"[profile far]\nregion=mars\nendpoint_url=https://127.0.0.1:1\nca_bundle={tmp_path}/ca"
    )
    monkeypatch.setenv("AWS_PROFILE", "far")
    assert resolve_access(S3Access()) == S3Access("https://127.0.0.1:1", "mars", "A", "B", ca)
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:2")
    monkeypatch.setenv("AWS_REGION", "venus")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "C")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "D")
    assert resolve_access(S3Access()) == S3Access("http://127.0.0.1:2", "venus", "C", "D")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "E")
    with pytest.raises(UsageError, match="temporary"):
        resolve_access(S3Access())
    given = S3Access("https://127.0.0.1:3", "moon", "F", "G", Authority.create("s3").certificate)
    assert resolve_access(given) == given
    monkeypatch.setenv("AWS_PROFILE", "unknown")
    with pytest.raises(UsageError, match="unknown"):
        resolve_access(S3Access())


def test_no_metadata_service_is_asked(proxy, connect, monkeypatch, tmp_path):
    proxy.rule = lambda request: Reply(404)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", proxy.endpoint)
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", proxy.endpoint)
    monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
    monkeypatch.setenv("AWS_DEFAULTS_MODE", "auto")
    role = "[default]\nrole_arn=arn:aws:iam::1:role/r\ncredential_source=Ec2InstanceMetadata"
    for config in ("", role):
        (tmp_path / "config").write_text(config)
        with pytest.raises(DeniedError, match="no S3 credentials"):
            connect(S3Access())
    connect()
    assert proxy.seen == []


@pytest.mark.parametrize(
    ("url", "settings"),
    [
        *((url, {}) for url in ("s3://", "s3://a//b", "s3://a/../b", "s3://me:hidden@a", "a/b")),
        ("s3://a", {"endpoint": "127.0.0.1:1"}),
        ("s3://a", {"endpoint": "http://me:hidden@127.0.0.1:1"}),
        ("s3://a", {"region": "no region"}),
        ("s3://a", {"access_key": "hidden\n"}),
        ("s3://a", {"secret_key": ""}),
        ("s3://a", {"ca": "hidden"}),
    ],
)
def test_invalid_settings_are_refused_and_not_quoted(url, settings):
    with pytest.raises(UsageError) as caught:
        S3Store(url, replace(ADMIN, **{"endpoint": "http://127.0.0.1:1", **settings}))
    assert "hidden" not in str(caught.value)

"""A local cluster asks its own etcd directly, whatever proxy the environment names."""

from __future__ import annotations

from urllib.error import HTTPError

import pytest

from fakes.etcd_process import EtcdProcess, free_ports
from sheepctl.quickstart.local_cluster import direct_opener


def test_http_proxy_is_ignored(etcd_process: EtcdProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_ports(1)[0]}")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with direct_opener().open(f"http://{etcd_process.endpoint}/version", timeout=60) as reply:
        assert b"etcdserver" in reply.read()


def test_an_error_reply_is_closed(etcd_process: EtcdProcess) -> None:
    with pytest.raises(HTTPError) as refused:
        direct_opener().open(f"http://{etcd_process.endpoint}/no-such-page", timeout=60)
    assert refused.value.code == 404
    assert refused.value.closed

"""`cluster init` refuses a system on which Debian's paths mean nothing."""

from unittest.mock import Mock

import pytest
import trio

from sheepctl.commands import cluster_setup
from sheepfs.core.errors import UsageError
from sheephost.system import host_etcd, host_plan

DEBIAN = """[Service]
Environment=ETCD_DATA_DIR=/var/lib/etcd/default
EnvironmentFile=-/etc/default/%p
User=etcd
"""
OTHER = """[Service]
#EnvironmentFile=-/etc/default/etcd
EnvironmentFile=-/etc/etcd/etcd.conf
User=etcd
"""


class PassedError(Exception):
    pass


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    for unit in ("storaged@.service", "mount@.service", "upkeep.timer", "export.timer"):
        (tmp_path / f"sheepfs-{unit}").touch()
    for module in (host_plan, host_etcd):
        monkeypatch.setattr(module, "UNITS", (tmp_path,))
    monkeypatch.setattr(host_plan, "SYSTEMD", tmp_path)
    monkeypatch.setattr(host_plan, "missing_programs", lambda *_: [])
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(cluster_setup, "refuse_second_cluster", Mock(side_effect=PassedError))


def init_raises(error, match=None):
    with pytest.raises(error, match=match):
        trio.run(cluster_setup.cluster_init, None)


def test_etcds_unit_must_read_what_is_written(tmp_path):
    init_raises(UsageError, "no etcd.service")
    (tmp_path / "etcd.service").write_text(DEBIAN)
    init_raises(PassedError)
    (tmp_path / "etcd.service").write_text(OTHER)
    init_raises(UsageError, "lacks EnvironmentFile=-/etc/default/etcd, Environment=ETCD_DATA_DIR")
    host_plan.check_host()  # A host that keeps no metadata.


def test_systemd_must_run(tmp_path, monkeypatch):
    monkeypatch.setattr(host_plan, "SYSTEMD", tmp_path / "none")
    init_raises(UsageError, "systemd does not run")

"""`sheepctl cluster init` on a host in a directory. tests/e2e/test_three_hosts.py has real ones."""

import pytest
import trio

from fakes.machine import FakeMachine
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import SecurityRecord
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.identity.files import AUTHORITY_KEY
from sheephost.system import enrollment, host_plan
from storaged.__main__ import build_parser as daemon_parser

INIT = "cluster init 10.0.0.1 --name test"
DEBIANS_UNIT = """[Service]
Environment=ETCD_DATA_DIR={root}/var/lib/etcd/default
EnvironmentFile=-{root}/etc/default/%p
User=etcd
"""
OTHER_UNIT = """[Service]
#EnvironmentFile=-{root}/etc/default/etcd
EnvironmentFile=-{root}/etc/etcd/etcd.conf
User=etcd
"""


class EtcdWithUsers(FakeEtcd):
    async def administer(self, what, **fields):
        self.check_power()


class NewHost(FakeMachine):
    has_encrypted_root = False
    fails_if = None

    def has_adopted(self):
        return KEYS.authority in self.server.keys

    def has_no_key(self):
        return self.has_adopted() and not (self.new_authority / AUTHORITY_KEY).exists()

    def has_no_mark(self):
        return self.has_adopted() and not self.new_authority.exists()

    def has_no_record(self):
        return self.has_no_mark() and not any(key.startswith(KEYS.work) for key in self.server.keys)

    def check_power(self):
        if self.fails_if and self.fails_if():
            raise TerminalError("no power")

    def open_etcd(self, endpoints, identity):
        self.check_power()
        etcd = EtcdWithUsers(self.server)
        etcd.identity, etcd.check_power = identity, self.check_power
        return etcd

    def is_encrypted(self, path):
        return self.has_encrypted_root


@pytest.fixture
def machine(tmp_path):
    machine = NewHost(tmp_path / "host").install()
    machine.answers["etcdctl"] = '{"members": []}'
    return machine


def interrupt(sheepctl, line):
    """Run a command until etcd and the settings are there."""
    next_step = f"systemctl enable --now {host_plan.UPKEEP}"
    sheepctl.machine.answers[next_step] = 1, "no power"
    assert "no power" in sheepctl(line).err
    del sheepctl.machine.answers[next_step]


def test_etcds_unit_must_read_what_is_written(sheepctl, machine):
    (unit := machine.unit_dirs[1] / "etcd.service").unlink()
    assert "no etcd.service" in sheepctl.bad(2, INIT)
    unit.write_text(DEBIANS_UNIT.format(root=machine.root))
    sheepctl.good(INIT, "--dry-run")
    unit.write_text(OTHER_UNIT.format(root=machine.root))
    lacks = f"lacks EnvironmentFile=-{machine.etcd_settings}, Environment=ETCD_DATA_DIR"
    assert lacks in sheepctl.bad(2, INIT)
    host_plan.check_host(machine)  # A host that keeps no metadata.


def test_systemd_must_run(sheepctl, machine):
    machine.runtime_units.rmdir()
    assert "systemd does not run" in sheepctl.bad(2, INIT)


def test_etcd_keeps_the_ports_of_the_first_try(sheepctl):
    for ports in ("80", "65535", "3000 --etcd-peer-port 3000", "6999"):
        assert "port" in sheepctl.bad(2, f"{INIT} --etcd-port {ports}")
    interrupt(sheepctl, f"{INIT} --etcd-port 12379")
    first_try = "--etcd-port 12379 --etcd-peer-port 12380"
    sheepctl.good(f"{INIT} {first_try} --dry-run")
    assert first_try in sheepctl.bad(2, INIT)


@pytest.mark.parametrize("encrypts", [True, False])
def test_a_repeated_init_encrypts_if_the_interrupted_one_did(sheepctl, machine, encrypts):
    machine.has_encrypted_root = True
    sheepctl.good(INIT, "--encrypt", "--dry-run")
    interrupt(sheepctl, f"{INIT} --encrypt" if encrypts else INIT)
    machine.has_encrypted_root = False
    assert ("on a plain file system" in sheepctl(INIT, "--dry-run").err) == encrypts
    machine.has_encrypted_root = True
    assert ("Confirm your copy" in sheepctl.good(INIT).out) == encrypts
    setting = trio.run(FakeEtcd(machine.server).get, KEYS.setting(ENCRYPTION.name))
    assert bool(setting and EncryptionRecord.decode(setting.value).required) == encrypts
    assert not enrollment.init_encrypts(machine)


@pytest.mark.parametrize("fails_at", ["has_adopted", "has_no_key", "has_no_record"])
def test_a_late_repetition_prints_the_token_and_keeps_the_settings(sheepctl, machine, fails_at):
    machine.has_encrypted_root, machine.fails_if = True, getattr(machine, fails_at)
    assert "no power" in sheepctl(INIT, "--encrypt").err
    machine.fails_if = None
    # With the mark, `leave` and `host reset` take a host without data for one that nobody needs.
    assert enrollment.is_init_begun(machine) == (fails_at != "has_no_record")
    security = SecurityRecord(required=True, etcd_users=True, revoked={"node-1": "host2"})
    sheepctl.put(KEYS.setting("security"), security.encode())
    if fails_at != "has_adopted":
        sheepctl.put(KEYS.setting(ENCRYPTION.name), EncryptionRecord().encode())
        host_plan.change_settings(machine, {"SHEEPFS_ETCD": "https://10.0.0.9:2379"})
    settings = machine.settings_file.read_text()
    assert "sheepctl join" not in sheepctl(INIT, "--dry-run").out
    out = sheepctl.good(INIT, "--encrypt").out
    assert "sheepctl join" in out
    assert ("Confirm your copy" in out) == (fails_at == "has_adopted")
    assert machine.settings_file.read_text() == settings
    assert SecurityRecord.decode(machine.server.keys[KEYS.setting("security")].value) == security
    assert "in a cluster already" in sheepctl.bad(2, INIT)


@pytest.mark.parametrize("command", ["init", "join"])
def test_the_daemon_gets_the_rack_and_a_rerun_keeps_it(sheepctl, machine, monkeypatch, command):
    line = INIT
    if command == "join":
        line = f"join {sheepctl.good(INIT).out.split()[-1]}"
    interrupt(sheepctl, f"{line} --rack row1/r2")
    interrupt(sheepctl, line)
    for setting in machine.settings_file.read_text().splitlines():
        monkeypatch.setenv(*setting.split("=", 1))
    assert daemon_parser().parse_args([str(machine.first_place)]).rack == "row1/r2"

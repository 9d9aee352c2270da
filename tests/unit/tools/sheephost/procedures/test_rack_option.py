"""How `--rack` gets from `cluster init` and `join` to a host's storage daemons."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from sheepctl.commandline.parser import build_parser, parse
from sheepctl.commands import cluster_setup, join
from sheepfs.identity.roles import Role
from sheephost.drives.drive_sealing import Encryption
from sheephost.plan import guard
from sheephost.system import host_plan
from sheephost.system.known_cluster import KnownCluster
from sheephost.system.token import Token
from storaged.__main__ import build_parser as daemon_parser

HOST = "192.0.2.1"
TOKEN = Token("prod", f"https://{HOST}:2379", {"identity.key": "secret"}).encode()


@pytest.mark.parametrize(
    ("module", "command", "words"),
    [
        (cluster_setup, cluster_setup.cluster_init, ["cluster", "init", HOST]),
        (join, join.join, ["join", TOKEN]),
    ],
    ids=["init", "join"],
)
def test_the_daemon_gets_the_rack_and_a_rerun_keeps_it(
    tmp_path, monkeypatch, module, command, words
):
    settings = tmp_path / "sheepfs"
    monkeypatch.setattr(host_plan, "SETTINGS_FILE", str(settings))
    for name in ("check_host", "refuse_second_cluster", "has_identity"):
        monkeypatch.setattr(module, name, lambda *_, **__: True)
    monkeypatch.setattr(guard, "perform", AsyncMock())
    monkeypatch.setattr(join, "_look", AsyncMock(return_value=KnownCluster("id")))
    monkeypatch.setattr(join, "_encryption", AsyncMock(return_value=Encryption()))
    monkeypatch.setattr(module, "DISK", tmp_path / "disk1")
    monkeypatch.setattr(module, "own_address", lambda _: HOST)
    monkeypatch.setattr(module, "steps", lambda plan, *_: host_plan._set(plan) or [])
    monkeypatch.setattr(cluster_setup, "_ports", lambda *_: host_plan.DEFAULT_PORTS)
    monkeypatch.setattr(join, "describe", lambda _: SimpleNamespace(role=Role.NODE))
    monkeypatch.setattr(join, "_check_move", lambda *_: None)

    for more in (["--rack", "row1/r2"], []):
        trio.run(command, parse(build_parser(words), [*words, "--dry-run", *more]))
    for line in settings.read_text().splitlines():
        monkeypatch.setenv(*line.split("=", 1))
    assert daemon_parser().parse_args([str(tmp_path)]).rack == "row1/r2"

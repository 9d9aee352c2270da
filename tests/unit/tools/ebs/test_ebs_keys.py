"""Access keys, the settings that all services share, and what the program refuses at its start."""

from __future__ import annotations

import io
import sys

import pytest

from ebs.__main__ import main
from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import Bench
from fakes.snapshot_taker import KEYS
from sheepfs.admin.platforms.ebs.settings import agree
from sheepfs.core.errors import UsageError
from sheepfs.metadata.catalog import Catalog


def test_a_key_is_shown_once_listed_and_deleted(sheepctl: Bench) -> None:
    assert "No keys yet" in sheepctl.good("ebs key list").out
    made = sheepctl.good("ebs key create ci --json").json
    assert len(made["secret"]) == 40
    listed = sheepctl.good("ebs key list --json")
    assert [key["id"] for key in listed.json] == [made["id"]]
    assert made["secret"] not in listed.out
    second = sheepctl.good("ebs key create ci --read-only --json").json
    assert second["read_only"]
    assert made["id"] in sheepctl.bad(2, "ebs key delete ci"), "two have the name"
    sheepctl.good(f"ebs key delete {made['id']}")
    sheepctl.good("ebs key delete ci")
    assert "no key" in sheepctl.bad(1, "ebs key delete ci")


def test_a_shell_gets_all_that_clients_need(sheepctl: Bench) -> None:
    lines = sheepctl.good("ebs key create ci --env --endpoint https://h:1").out.splitlines()
    names = [line.removeprefix("export ").partition("=")[0] for line in lines]
    assert names == [
        *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
        *("AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL"),
    ]
    assert lines[-2:] == [
        "export AWS_DEFAULT_REGION=us-east-1",
        "export AWS_ENDPOINT_URL=https://h:1",
    ]


def test_an_existing_pair_is_taken_over(sheepctl: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    line = "ebs key create old --import AKIAIOSFODNN7EXAMPLE"
    for secret, code in (("short", 2), ("s" * 40, 0), ("t" * 40, 1)):
        monkeypatch.setattr(sys, "stdin", io.StringIO(f"{secret}\n"))
        if code:
            sheepctl.bad(code, line)
        else:
            assert secret in sheepctl.good(line).out
    monkeypatch.setattr(sys, "stdin", io.StringIO("s" * 40))
    assert "access key id" in sheepctl.bad(2, "ebs key create old --import a/b")


async def test_services_of_a_cluster_tell_the_same(fake_etcd: FakeEtcd) -> None:
    catalog = Catalog(fake_etcd, KEYS)
    first = await agree(catalog, "eu-1", None, encrypted_disks=False)
    assert (first.region, first.zones) == ("eu-1", "eu-1a")
    assert await agree(catalog, None, None, encrypted_disks=False) == first
    assert await agree(catalog, "eu-1", "eu-1a", encrypted_disks=False) == first
    with pytest.raises(UsageError, match="region is us-2 here, and eu-1 for the cluster"):
        await agree(catalog, "us-2", None, encrypted_disks=False)
    with pytest.raises(UsageError, match="encrypted_disks is True here"):
        await agree(catalog, None, None, encrypted_disks=True)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--listen 0.0.0.0:1", "--no-tls"),
        ("--listen 8773", "ADDR:PORT"),
        ("--listen host1:8773", "not a valid address"),
        ("--tls-cert x", "belong together"),
        ("--region Mars", "Mars"),
        ("--zones a,,b", "region or zone"),
        ("", "not a sheepfs mount"),
    ],
)
def test_what_cannot_be_served_is_refused(
    options: str, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["sheepfs-ebs", "/tmp", *options.split()])
    assert main() == 2
    assert reason in capsys.readouterr().err

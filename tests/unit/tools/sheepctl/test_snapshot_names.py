"""Every name that sheepctl prints for a snapshot works wherever a snapshot is meant."""

from __future__ import annotations

import importlib
import json
from contextlib import asynccontextmanager, nullcontext

import pytest

from fakes.one_node import one_node
from sheepctl.commandline.parser import build_parser, parse
from sheepfs.admin.base import audit, session
from sheepfs.admin.hypervisor.vm_archive import Archive
from sheepfs.cluster import connecting
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.errors import UsageError, VdiNotFoundError
from unit.sheepfs.admin.backup.vms.hosts import save
from unit.tools.sheepctl.sheepctl_support import commands

PARSER = build_parser()
USES = (
    "vdi info {}",
    "snapshot info {}",
    "vdi set {} a=b",
    "vdi get {} a",
    "vdi clone {} clone{n}",
    "vdi diff {0} {0}",
    "vdi export {} image{n}.raw",
    "vdi backup {} full{n}",
    "vdi backup vm1@later increment{n} --since {}",
    "object locate {} 0",
    "backup run t {}",
    "backup restore t {} --file point{n}",
    "vm define 100 --print --snapshot {}",
    "vdi rollback {}",
    "vdi rollback vm1 --now {}",
    "snapshot rollback {}",
    "snapshot protect {}",
    "snapshot unprotect {}",
    "snapshot rename {} vm1@daily.raw",
    "snapshot delete {}",
    "trash restore {}",
)
NEW_NAMES = ("vdi snapshot {}", "snapshot create {}", "snapshot rename vm1@later {}")


@pytest.fixture
def cluster(monkeypatch, capsys, tmp_path):
    async def sheepctl(line):
        arguments = parse(PARSER, [*line.split(), "--json"])
        arguments.etcd, arguments.cluster = "", sheepctl.site.connection.keys.cluster_name
        module = importlib.import_module(f"sheepctl.commands.{arguments.module}")
        assert await getattr(module, arguments.function)(arguments) == 0, line
        return json.loads(capsys.readouterr().out)

    @asynccontextmanager
    async def running():
        async with one_node() as sheepctl.site:
            connection = sheepctl.site.connection
            monkeypatch.setattr(session, "Etcd", lambda _: nullcontext(connection.store))
            monkeypatch.setattr(connecting, "connect", lambda *_: nullcontext(connection))
            await sheepctl.site.create("vm1.raw", 1 << 20, 1)
            await sheepctl.site.write("vm1", 0, b"x" * 4096)
            yield sheepctl

    monkeypatch.chdir(tmp_path)
    return running


def test_the_sweep_has_all_commands_that_take_a_snapshot():
    swept = {"sheepctl " + " ".join(line.split()[:2]) for line in USES + NEW_NAMES}
    assert {each.prog for _, each in commands(PARSER) if "TAG" in each.format_usage()} <= swept


async def test_each_name_works_in_each_command(cluster):
    async with cluster() as sheepctl:
        await sheepctl("backup target add t ./target --key-file key")
        await save(sheepctl.site, Archive("lxc", "100", ""))
        await sheepctl("vdi snapshot .vms/100@daily")
        made = await sheepctl("vdi snapshot vm1@daily")
        await sheepctl("vdi snapshot vm1 --tag later")
        names = ("vm1@daily", "vm1.raw@daily", made["name"])
        for n, name in enumerate((*names, Ids(sheepctl.site.cluster).snapshot(made["id"]))):
            for line in USES:
                await sheepctl(line.format(name, n=n))
        await sheepctl.site.delete(".vms/100.raw")
        for name in ("daily", "@daily"):
            assert (await sheepctl(f"vdi rollback vm1 {name}"))["tag"] == "daily"
            await sheepctl(f"vdi backup vm1@later since{name} --since {name}")
        for name in names:
            for line in NEW_NAMES:
                await sheepctl("snapshot rm vm1@daily")
                assert (await sheepctl(line.format(name)))["name"] == made["name"]
            await sheepctl("vdi snapshot vm1@later")
        assert [each["tag"] for each in await sheepctl("snapshot ls")] == ["daily", "later"]


async def test_a_snapshot_of_another_disk_is_not_taken_for_its_tag(cluster):
    async with cluster() as sheepctl:
        await sheepctl("vdi clone vm1 vm2")
        _, other = (await sheepctl("snapshot create vm1@a vm2@a"))["snapshots"]
        for line in (
            "vdi rollback vm1",
            "vdi rollback vm1 vm2@a",
            f"vdi rollback vm1 {Ids(sheepctl.site.cluster).snapshot(other['id'])}",
            "snapshot rename vm1@a vm2@b",
            "vdi snapshot vm1@b --tag c",
            "vdi snapshot vm1@",
        ):
            with pytest.raises((UsageError, VdiNotFoundError)):
                await sheepctl(line)


async def test_events_name_the_user_and_leave_out_housekeeping(cluster):
    async with cluster() as sheepctl:
        with audit.acting_for("anna"):
            await sheepctl("vdi snapshot vm1@a")
            await sheepctl("backup target add t ./target --key-file key")
            for _ in range(2):
                await sheepctl("backup run t vm1")
                await sheepctl("backup restore t vm1 --update --name standby")
                await sheepctl("vdi resize vm1 2M")
            assert not [each for each in await sheepctl("trash ls") if "rollback_of" in each]
            item = (await sheepctl("vdi rollback vm1@a"))["trash_id"]
            await sheepctl(f"trash restore {item}")
            await sheepctl("snapshot rm vm1@a")
            await sheepctl("trash purge vm1@a")
            await sheepctl("vdi rm vm1 --now --with-snapshots")
        assert [each["text"] for each in await sheepctl("events") if "user" in each["details"]] == [
            "anna resized vm1.raw from 1 MiB to 2 MiB",
            "anna rolled vm1.raw back to vm1@a.raw",
            f"anna rolled vm1.raw back to vm1@before-rollback-{item}.raw",
            "anna deleted vm1@a.raw",
            "anna purged vm1@a.raw from the trash",
            "anna deleted vm1.raw and 1 snapshot of it for good",
        ]

"""The virtual machines of a host, and what else may be at their sockets."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest
import trio

from ebs import local_machines
from ebs.api_errors import ApiError
from ebs.libvirt import Domain
from ebs.local_machines import LocalMachines
from ebs.qemu_machine import Drive, QemuMachine, check_device, drives, state_of
from fakes.fake_qemu import UUID, serve
from fakes.memory_etcd import FakeServer
from fakes.waiting import DEADLINE_S
from sheepfs.admin.hypervisor import qmp
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.keys import Keys
from sheepfs.metadata.catalog import Catalog

VOLUME = "vol-00123456700000007"


def block(qdev: str, node: str, device: str = "") -> dict[str, Any]:
    inserted = {"node-name": node, "file": "/x.raw", "image": {"virtual-size": 1 << 30}}
    return {"device": device, "qdev": qdev, "inserted": inserted}


def test_disks_have_the_names_that_people_gave_them() -> None:
    blocks = [
        block(f"{VOLUME}_dev_sdf", VOLUME),
        block("/machine/peripheral-anon/device[0]/virtio-backend", "#block1", "virtio0"),
        block("/machine/peripheral/root/virtio-backend", "disk"),
        {"device": "cd", "qdev": "ide0-cd0"},  # Empty.
        {"device": "floppy0"},
    ]
    assert [drive.device for drive in drives(blocks)] == ["/dev/sdf", "virtio0", "root"]
    assert next(drives(blocks)) == Drive(f"{VOLUME}_dev_sdf", VOLUME, "/dev/sdf", "/x.raw", 1 << 30)


def test_a_machine_that_moves_runs_on_one_host() -> None:
    states = ("running", "prelaunch", "paused", "inmigrate", "postmigrate")
    assert [state_of(state) for state in states] == ["running", "pending", "stopped", "", ""]


@pytest.mark.parametrize("device", ["", "/dev/sd_f", "/dev/sdf,x=y", "x" * 65, "/dev/ä"])
def test_a_device_has_a_name_that_qemu_keeps(device: str) -> None:
    with pytest.raises(ApiError, match="use /dev/sdf"):
        check_device(device)


async def test_what_is_no_qemu_keeps_nobody_from_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(qmp, "ANSWER_S", 0.2)
    caplog.set_level("INFO")
    catalog = Catalog(FakeServer().client(), Keys("test"))
    host = LocalMachines("host1", catalog, Ids("0" * 32), tmp_path, tmp_path)
    strange = {
        "text": {"greeting": b"220 mail\n"},
        "other": {"greeting": b'["QMP"]\n'},
        "silent": {"greeting": b""},
        "strange": {"blocks": [{"inserted": 1, "qdev": 2}]},
        "nobody": {"uuid": "00000000-0000-0000-0000-000000000000"},
    }
    (tmp_path / "file").touch()
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "dead"))
    async with trio.open_nursery() as nursery:
        for name, options in strange.items():
            await nursery.start(lambda n=name, o=options, **k: serve(tmp_path / n, **o, **k))
        nursery.start_soon(host.run)
        await trio.sleep(0.5)
        await nursery.start(serve, tmp_path / "vm1.sock")
        with trio.fail_after(DEADLINE_S):
            while not host.instances():
                await trio.sleep(0.05)
        (found,) = host.instances().values()
        assert (found.uuid, found.name, found.state) == (UUID, "vm1", "running")
        nursery.cancel_scope.cancel()
    for expected in ("QEMU monitor", "does not answer", "-uuid $(uuidgen)", "no QEMU listens"):
        assert expected in caplog.text


@pytest.mark.parametrize("kind", [QemuMachine, Domain])
async def test_a_file_that_is_another_volume_by_now_is_not_attached(
    kind: type[Any], tmp_path: Path
) -> None:
    async def find(_: str) -> int:
        return 8

    machine = kind(*["no QEMU"] * (1 if kind is QemuMachine else 2), find)
    with pytest.raises(ApiError, match="try again") as caught:
        await machine.attach(7, VOLUME, "/dev/sdf", tmp_path / "v1.raw")
    assert caught.value.code == "Unavailable"


async def test_machines_with_one_id_are_left_alone_and_what_hung_and_ended_is_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(qmp, "ANSWER_S", 0.2)
    monkeypatch.setattr(local_machines, "LOOK_S", 0.05)
    catalog = Catalog(FakeServer().client(), Keys("test"))
    host, hangs = LocalMachines("host1", catalog, Ids("0" * 32), tmp_path, tmp_path), trio.Event()

    async def answer() -> str:
        """Return the code of the error that a detach gives; empty: none."""
        try:
            await host.detach(ident, 7)
        except ApiError as error:
            return error.code
        return ""

    async def wait_for(code: str) -> None:
        with trio.fail_after(DEADLINE_S):
            while await answer() != code:
                await trio.sleep(0.05)

    ident = f"i-{UUID.replace('-', '')[:17]}"
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, tmp_path / "vm1")
        nursery.start_soon(host.run)
        await wait_for("")
        other = UUID[:-1] + "2"
        await nursery.start(lambda **k: serve(tmp_path / "vm2", uuid=other, hangs=hangs, **k))
        await wait_for("IncorrectState")
        hangs.set()
        with trio.fail_after(DEADLINE_S):
            while not any(each.is_silent for each in host.instances().values()):
                await trio.sleep(0.05)
        (tmp_path / "vm2").unlink()
        await wait_for("")
        nursery.cancel_scope.cancel()

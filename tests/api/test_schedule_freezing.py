"""Freezing guests that libvirt does not run, with a fake agent."""

from types import SimpleNamespace

import pytest
from tools.test_guest_agent import running

from sheepfs.api.guest_agent import GuestAgentError
from sheepfs.api.schedules.guests import Guest, Hypervisor


def test_a_disk_belongs_to_the_socket_with_the_longest_name(tmp_path):
    for name in ("vm1", "vm1-b", "100"):
        (tmp_path / f"{name}.qga").touch()
    names = ["vm1.raw", "vm1-data.raw", "vm1-b-data.raw", "vm10.raw", "images/100/a.raw"]
    found = Hypervisor(agents=str(tmp_path)).with_sockets([SimpleNamespace(name=n) for n in names])
    assert {guest.name: [disk.name for disk in disks] for guest, disks in found.items()} == {
        "vm1": ["vm1.raw", "vm1-data.raw"],
        "vm1-b": ["vm1-b-data.raw"],
        "100": ["images/100/a.raw"],
    }


@pytest.mark.trio
async def test_a_guest_that_was_left_frozen_is_thawed_unless_it_has_ended(tmp_path):
    hypervisor, guest = Hypervisor(), Guest("vm1", socket=str(tmp_path / "a"))
    await hypervisor.thaw(guest)
    with pytest.raises(GuestAgentError, match="no QEMU"):
        await hypervisor.ping(guest)
    async with running(tmp_path / "a") as agent:
        agent.frozen = True
        await hypervisor.thaw(guest)
        async with hypervisor.frozen(guest):
            assert agent.frozen
        assert agent.commands == ["thaw", "freeze", "thaw"]

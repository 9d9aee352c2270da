"""A VM that comes back from a standby keeps the definition that it had there."""

from dataclasses import replace

import pytest

from e2e.soak import in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import manage, state_disks
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.backup.vms import defining
from sheepfs.core.errors import SheepError
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.vms.hosts import UUID
from unit.sheepfs.admin.backup.vms.test_restoring import no_hypervisor as no_hypervisor
from unit.sheepfs.admin.backup.vms.test_restoring import two_nights


@in_soak
async def test_a_hosts_older_state_is_not_saved_before_the_vm_is_defined(tmp_path, host):
    async with two_nights(tmp_path, ()), one_node() as standby:
        client = standby.client
        await targets.add(client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        await add(client, standby="nas")
        for _ in range(2):
            (vm,) = (await manage.promote(client, "s")).vms
            assert vm.define_command == "sheepctl vm define db"
        received = await defining.read_archive(client, "db")
        other = replace(received, files=dict.fromkeys(received.files, b"other")).encode()
        with pytest.raises(SheepError, match="vm define --overwrite db"):
            await state_disks.write(client, UUID, other, 1, is_of_host=True)
        await defining.define(client, "db")
        assert not (await manage.promote(client, "s")).vms[0].define_command
        await state_disks.write(client, UUID, other, 1, is_of_host=True)

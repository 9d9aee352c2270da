"""A mount that restarts with so many disks that they share their calls to etcd."""

import pytest
import trio

from e2e.soak import slow
from sheepfs.metadata import merged_calls
from sheepfs.runtime.tasks import gather
from sheepfs.volume.measuring import UsedSpace
from sim.open_files import BLOCK, close, commit, on_two_hosts, restart, written
from sim.stories import MIB

pytestmark = slow
NAMES = [f"vm{number}" for number in range(12)]


@pytest.mark.parametrize("how", ["leave", "kill"])
def test_the_disks_share_transactions_and_keep_their_writes(how, monkeypatch):
    # Simulated calls take no processor time, so they do not pile up as real ones do.
    monkeypatch.setattr(merged_calls, "MOST_SINGLE", 0)

    @on_two_hosts
    async def story(a, b, tool):
        files = []
        for name in NAMES:
            await tool.catalog.vdis.create(name, 8 * MIB, 3)
            files.append(await a.open(name))
            await files[-1].write(0, name.encode().ljust(BLOCK))
        await restart(a, how)
        await gather(lambda file: commit(file, b"n", BLOCK), files)
        locks, _ = await tool.catalog.store.list(tool.catalog.keys.locks)
        assert len({lock.mod_revision for lock in locks}) < len(locks) == len(NAMES)
        assert [(await file.read(0, BLOCK)).decode().strip() for file in files] == NAMES


def test_the_next_process_counts_the_used_space(monkeypatch):
    @on_two_hosts
    async def story(a, b, tool):
        file = await written(a)
        with monkeypatch.context() as patch:
            patch.delattr(UsedSpace, "count")
            await a.leave()
        await a.start()
        await close(file)
        await trio.sleep(2)
        _, record, _ = await tool.catalog.vdis.find(file.vdi)
        assert (record.clean, record.allocated) == (True, BLOCK)

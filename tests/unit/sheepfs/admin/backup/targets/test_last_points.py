"""A point that is gone or damaged is no disk's last good backup."""

import time
from contextlib import nullcontext

import pytest

from sheepctl.commands import backup
from sheepfs.admin.backup.schedules import running, status
from sheepfs.admin.backup.targets import history, pruning, sending
from sheepfs.core.errors import NoSpaceError
from unit.sheepfs.admin.backup.targets.sites import VM
from unit.sheepfs.admin.backup.targets.test_costs import scheduled


class Options(dict):
    __getattr__ = dict.get


async def taken(site):
    (age,) = (await status.report(site.client, time.time())).ages
    return age.taken


async def test_verify_and_forget_change_the_age(tmp_path, monkeypatch):
    async with scheduled(tmp_path, 3) as (site, repository):
        monkeypatch.setattr(backup, "open_client", lambda _: nullcontext(site.client))
        monkeypatch.setattr(backup, "opened_target", lambda _: nullcontext(repository))
        first, second, third = await repository.points()
        (tmp_path / f"nas/data/{third.id}/pack-0").unlink()
        assert await backup.backup_verify(Options(target="nas", names=[])) == 1
        assert await taken(site) == second.created
        (tmp_path / f"nas/data/{first.id}/pack-0").unlink()
        assert await backup.backup_forget(Options(target="nas", ids=[second.id])) == 0
        assert not await taken(site)
        await sending.run(site.client, repository, VM)
        assert await taken(site) > third.created


async def test_a_run_notices_a_loss_and_no_loss_undoes_a_later_backup(tmp_path):
    async def full(*_, **__):
        raise NoSpaceError("full")

    async with scheduled(tmp_path, 2) as (site, repository):
        first, second = await repository.points()
        (lost,) = await history.all_last(site.client)
        await pruning.forget(repository, [second.id])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sending, "back_up", full)
            await running.run_now(site.client, "s")
        assert await taken(site) == first.created
        done = await sending.run(site.client, repository, VM)
        await history.note_loss(site.client, lost, None)
        assert await taken(site) == done.point.created

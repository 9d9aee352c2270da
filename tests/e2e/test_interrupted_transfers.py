"""Transfers of 2 GiB that are interrupted ten times move little more than their data."""

from __future__ import annotations

import filecmp

from e2e import forked, transfer_site
from e2e.soak import only_at_full_length
from e2e.transfer_site import SIZE

pytestmark = only_at_full_length
forked.preload("sheepctl.commands.backup", "sheepfs.admin.backup.targets.s3")
site = transfer_site.site


def test_a_backup_of_a_disk_in_use(site, tmp_path):
    def change_and_prune():
        site.write(site.random.sample(range(0, SIZE, 4096), 50), 4096)
        assert not site.run("prune", "offsite").returncode

    assert site.ratio("run", "offsite", "vm", between=change_and_prune) <= 1.3
    assert not site.run("prune", "offsite", "--abandoned-after", "0").returncode
    assert not site.run("restore", "offsite", "vm", "--file", tmp_path / "copy").returncode
    assert filecmp.cmp(site.disk, tmp_path / "copy", shallow=False)

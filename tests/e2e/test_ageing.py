"""A short run of `tools/torture --ageing`."""

import json

import pytest

from e2e.soak import SOAK, always_or_at_full_length, in_soak
from e2e.torture_process import torture


@in_soak
@pytest.mark.parametrize("filesystem", always_or_at_full_length(["ext4"], ["xfs"]))
def test_nothing_grows_on_real_drives(tmp_path, filesystem):
    length = ["600"] if SOAK else ["0", "--light"]
    with torture(tmp_path, "1", *length, "--ageing", f"--filesystem={filesystem}") as process:
        output, progress = process.communicate()
    assert process.returncode == 0, progress + output
    report = json.loads(output)
    assert report["faults"].keys() == {"power_cut_node", "replace_drive"}
    assert report["operations"]["hourly runs"] >= 100

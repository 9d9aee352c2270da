"""The cluster's default number of copies, through each way to create a disk."""

import json
import os

import pytest

import sheepfs
from e2e.soak import in_soak

pytestmark = in_soak


def test_new_disks_follow_the_default_unless_they_name_a_number(mounted, tmp_path):
    def run(line):
        return json.loads(mounted.cluster.sheepctl(*line.split(), "--json").stdout)

    (image := tmp_path / "image").write_bytes(b"x" * 4096)
    with sheepfs.connect(mounted.cluster.etcd_address, "default") as api:
        before, blocks = api.create_vdi("before.raw", "1M"), os.statvfs(mounted.path).f_blocks
        for wrong in (0, 6, 2.0, "2", None):
            with pytest.raises(sheepfs.SheepError, match="copies"):
                api.set_default_copies(wrong)
        assert run("cluster copies 2") == {"copies": 2} == {"copies": api.default_copies()}
        (mounted.path / "file.raw").touch()
        run("vdi create created 1M")
        run("vdi create named 1M --copies 3")
        run(f"vdi import {image} imported")
        api.create_vdi("python.raw", "1M")
        api.import_image(image, "python-image.raw")
        before.clone("clone.raw")
        assert {vdi.name.removesuffix(".raw"): vdi.copies for vdi in api.vdis()} == {
            **dict.fromkeys(("before", "named", "clone"), 3),
            **dict.fromkeys(("file", "created", "imported", "python", "python-image"), 2),
        }
        assert os.statvfs(mounted.path).f_blocks == pytest.approx(blocks * 3 / 2, abs=2)

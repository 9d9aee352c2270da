"""A cluster made by an earlier version opens with all its data (I17).

`former_cluster.tar.xz` holds the directories of etcd and of two storage daemons after a clean stop.
There is a disk with a snapshot, a clone of that snapshot, and a deleted disk in the trash.
"""

from __future__ import annotations

import json
import os
import subprocess
from hashlib import sha256
from pathlib import Path

import pytest

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount
from e2e.soak import slow

pytestmark = slow


SHA256 = {
    "vm1.raw": "8e9c54a359b8bc86e1e8080e04197259338f9e77fb854cd863ccae6cddc08765",
    "vm1@daily.raw": "4d8817bfa0297a87c0092ab53832e0e53ee27c0d1a45a013ec65ee6105f9cee1",
    "web.raw": "f3e78d7102ca17b86034dcac3d02b3aa5679afbb15ca923a3231296ae3d12219",
}


@pytest.mark.skipif(bool(missing_for_mount()), reason=missing_for_mount())
def test_a_cluster_of_an_earlier_version_opens_with_all_its_data(tmp_path: Path) -> None:
    archive = Path(__file__).with_name("former_cluster.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    mounted = Mounted(QuickCluster(tmp_path / "former", node_count=2), tmp_path / "mnt")
    try:
        mounted.start()
        found = {
            path.name: sha256(path.read_bytes()).hexdigest() for path in mounted.path.iterdir()
        }
        assert found == SHA256
        info = json.loads(mounted.cluster.sheepctl("vdi", "info", "vm1", "--json").stdout)
        assert info["attributes"] == {"owner": "anna"}
        trash = json.loads(mounted.cluster.sheepctl("trash", "list", "--json").stdout)
        assert [item["name"] for item in trash] == ["gone.raw"]

        # It can be written to, and what shares data stays as it was.
        with open(mounted.path / "web.raw", "r+b", buffering=0) as web:
            web.write(b"new")
            os.fsync(web.fileno())
        assert (mounted.path / "web.raw").read_bytes()[:5] == b"newt\n"
        assert (
            sha256((mounted.path / "vm1@daily.raw").read_bytes()).hexdigest()
            == (SHA256["vm1@daily.raw"])
        )
    finally:
        mounted.cluster.destroy()

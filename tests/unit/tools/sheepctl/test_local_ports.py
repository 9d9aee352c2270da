"""A local cluster keeps its ports while its programs are down."""

import json
import subprocess
import sys

from sheepctl.quickstart.local_cluster import LocalCluster

CHOOSE = """
import pathlib, sys
from sheepctl.quickstart.local_cluster import LocalCluster
LocalCluster(pathlib.Path(sys.argv[1]))._choose_ports()
"""


def test_a_cluster_with_another_environment_takes_other_ports(tmp_path):
    ours, theirs = LocalCluster(tmp_path / "ours"), tmp_path / "theirs"
    try:
        ours._choose_ports()
        env = {"TMPDIR": str(tmp_path)}
        subprocess.run([sys.executable, "-c", CHOOSE, theirs], env=env, check=True)
    finally:
        ours.destroy()
    their_ports = json.loads((theirs / "cluster.json").read_text())["ports"]
    assert not set(their_ports.values()) & set(ours.ports.values())

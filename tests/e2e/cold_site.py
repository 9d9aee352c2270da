"""A real cluster on which tests run the commands for cold data."""

from __future__ import annotations

import json
import random

from sheepctl.quickstart.processes import wait_for

MIB = 1 << 20


class Site:
    def __init__(self, cluster, api):
        self.cluster, self.api = cluster, api

    def run(self, line, check=True):
        return self.cluster.sheepctl(*line.split(), check=check, timeout_s=60)

    def json(self, line):
        return json.loads(self.run(f"{line} --json").stdout)

    def disk(self, name, data, **options):
        disk = self.api.create_vdi(f"{name}.raw", "16M", **options)
        write(disk, 0, data)
        return disk

    def shard_bytes(self):
        return sum(path.stat().st_size for path in self.cluster.directory.glob("*/packs/*/*/*"))

    def wait_whole(self, after=0):
        def is_whole():
            status = json.loads(self.run("cluster status --json", check=False).stdout or "{}")
            if status.get("epoch", 0) <= after:
                return False
            nodes, pools = status.get("nodes", ()), status.get("pools", ())
            return sum(n["state"] == "active" and n["answers"] for n in nodes) == 3 and all(
                pool["whole"] == pool["groups"] and not pool["joining"] for pool in pools
            )

        wait_for(is_whole, 60, "all nodes")


def noise(seed, size):
    return random.Random(seed).randbytes(size)


def write(disk, offset, data):
    with disk.open("r+b") as file:
        file.seek(offset)
        file.write(data)

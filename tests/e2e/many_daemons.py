"""A cluster of dozens of real daemons in five racks, and a writer that verifies what it reads."""

import itertools
import threading
import time
from random import Random

import trio
from torture.direct_file import BLOCK, OBJECT
from torture.disk_model import ZEROS, DiskModel

from e2e.mounted_cluster import QuickCluster
from sheepfs.cluster.connecting import fetch_map
from sheepfs.core.keys import Keys
from sheepfs.metadata.etcd import Etcd

HOSTS, RACKS = 20, 5
OBJECTS = 1024
BLOCKS = [range(n * OBJECT, n * OBJECT + BLOCK) for n in range(OBJECTS)]
WAIT_S = 1200


class RackedCluster(QuickCluster):
    def _describe(self):
        super()._describe()
        for n, node in self.nodes.items():
            node.argv += [f"--zone=host{n % HOSTS}", f"--rack=rack{n % RACKS}", "--weight=100"]

    def grow(self, count):
        self.node_count = count
        known = dict(self.nodes)
        self._describe()
        self._choose_ports()
        self.nodes |= known
        for number in sorted(self.nodes.keys() - known.keys()):
            self.start_node(number)

    def map(self):
        async def read():
            async with Etcd(self.etcd_address) as store:
                return await fetch_map(store, Keys(self.cluster))

        return trio.run(read)


class Writer:
    """Changes and reads a block in each object. Any error or wrong sector ends it."""

    def __init__(self, file):
        self.file, self.numbers = file, itertools.count(1)
        self.model = DiskModel({sector: ZEROS for block in BLOCKS for sector in block})
        self.stopping = threading.Event()
        self.commits, self.longest_s = 0, 0.0

    def write(self, block):
        change = self.model.issue(block, next(self.numbers))
        self.file.write(block, change.number)
        self.model.acknowledge(change)

    def run(self):
        random = Random(0)
        while not self.stopping.wait(0.05):
            began = time.monotonic()
            self.write(random.choice(BLOCKS))
            self.model.check_read(self.file.read(random.choice(BLOCKS)))
            self.file.flush()
            self.commits += 1
            self.longest_s = max(self.longest_s, time.monotonic() - began)


def read_all(file):
    return {sector: number for block in BLOCKS for sector, number in file.read(block).items()}

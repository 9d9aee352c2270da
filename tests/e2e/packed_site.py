"""A mounted cluster with the cold pool `archive`, in which each node is a zone."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest
import trio

from e2e import pack_files
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, run
from e2e.stored_copies import object_space
from fakes.drive import Drive
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.keys import Keys
from sheepfs.core.stripes import Code
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.stored_map import read_map

MIB = 1 << 20
WAIT_S = 180.0


class PackedSite(Mounted):
    code: Code

    def ask(self, line, *more, check=True):
        words = *line.split(), *map(str, more)
        return self.cluster.sheepctl(*words, check=check, timeout_s=WAIT_S)

    def json(self, line):
        return json.loads(self.ask(line, "--json").stdout)

    @property
    def directories(self):
        return [self.cluster.node_directory(number) for number in self.cluster.nodes]

    def file(self, name):
        path = self.path / f"{name}.raw"
        wait_for(path.exists, WAIT_S, f"{path} to appear")
        return path

    def read(self, name):
        """Return a disk's bytes, past the kernel's cache."""
        with self.file(name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return file.read()

    def write(self, name, pieces):
        with self.file(name).open("r+b", buffering=0) as file:
            for offset, data in pieces.items():
                assert os.pwrite(file.fileno(), data, offset) == len(data)
            os.fsync(file.fileno())
        wait_for(lambda: not self.holder(name), WAIT_S, f"the release of {name}")

    def pack(self, name):
        self.ask(f"vdi cold {name} archive --now")

    def packed_disk(self, name, data):
        self.create(name, str(len(data)))
        self.write(name, {0: data})
        self.pack(name)
        assert self.space(name)["cold"] == len(data)

    def space(self, name):
        return self.json(f"vdi info {name}")["cold"]["space"]

    def count(self, counter):
        """Return the sum of a counter of packing over the daemons that run."""
        nodes = [number for number, node in self.cluster.nodes.items() if node.pid]
        return sum(self.json(f"node info {n}")["status"]["packing"][counter] for n in nodes)

    def stripes(self):
        async def read():
            identity = self.cluster.identity if self.cluster.secure else None
            async with Etcd(self.cluster.etcd_address, identity=identity) as store:
                return (await read_map(store, Keys("default"))).map

        return [stripe for pool in trio.run(read).cold.values() for stripe in pool.stripes]

    def is_rebuilding(self):
        return not all(slot.is_filled for stripe in self.stripes() for slot in stripe.slots)

    def wait_tidy(self):
        """Wait until the stored packs are the named ones, and have all their shards."""
        wait_for(lambda: not pack_files.unnamed_packs(self.directories), WAIT_S, "the census")
        wait_for(lambda: not pack_files.incomplete_packs(self.directories), WAIT_S, "all shards")


@contextmanager
def packed_site(
    directory: Path, code: str, spares: int = 0, pgs: int = 4, *, secure: bool = False
) -> Iterator[PackedSite]:
    if reason := missing_for_mount():
        pytest.skip(reason)
    nodes = Code.parse(code).shards + spares
    cluster = QuickCluster(directory / "data", node_count=nodes, secure=secure, has_zones=True)
    cluster.node_options, cluster.run = [f"--pgs={pgs}"], directory / "logs"
    site = PackedSite(cluster, directory / "mnt")
    site.code = Code.parse(code)
    try:
        site.start()
        site.ask(f"cold create archive --code {code} --yes")
        wait_for(lambda: site.stripes() and not site.is_rebuilding(), WAIT_S, "the stripes")
        yield site
    finally:
        cluster.destroy()


class Scales:
    """Weighs the data directories of a cluster that has no disk yet.

    A ratio is their `du`, less that of the empty cluster and the logs and pools, by a size.
    """

    def __init__(self, site: PackedSite) -> None:
        self._site = site
        site.ask("node quarantine --keep 0")
        self._empty = self._in_use()

    def _du(self, *options):
        # It complains of files that vanish meanwhile, and still counts the others.
        output = run("du", "-scB1", *options, *self._site.directories, check=False)
        return int(output.splitlines()[-1].split()[0])

    def _in_use(self):
        rest = self._du("--exclude=segments", "--exclude=tables")
        return rest + sum(map(object_space, self._site.directories))

    def expect(self, what, size, most):
        self._site.wait_tidy()

        def ratio():
            return (self._in_use() - self._empty) / size

        try:
            wait_for(lambda: ratio() <= most, WAIT_S, f"{what} to take {most} times its size")
        finally:
            print(
                f"{self._site.code}, {size / MIB:.1f} MiB of {what}: {ratio():.3f};"
                f" with nothing subtracted: {self._du() / size:.3f}"
            )

    def weigh_random_data(self, size, rounds):
        """Pack a disk, overwrite a fifth of its blocks in each round, and delete it."""
        site, rng = self._site, Random(1)
        data, repacked = bytearray(rng.randbytes(size)), site.count("repacked")
        site.packed_disk("random", data)
        self.expect("random data", size, 1.56)
        for turn in range(1, rounds + 1):
            offsets = rng.sample(range(0, size, BLOCK_SIZE), size // BLOCK_SIZE // 5)
            pieces = {offset: rng.randbytes(BLOCK_SIZE) for offset in offsets}
            for offset, block in pieces.items():
                data[offset : offset + BLOCK_SIZE] = block
            site.write("random", pieces)
            site.pack("random")
            self.expect(f"random data after {turn} x 20 % overwrites", size, 2.2)
        wait_for(lambda: site.count("repacked") > repacked, WAIT_S, "a repack")
        assert digest(site.read("random")) == digest(data)
        self.delete("random")

    def delete(self, name):
        site = self._site
        site.ask(f"vdi delete {name} --now")
        parts = "packs", "quarantine.packs"
        wait_for(lambda: not pack_files.files_in(site.directories, *parts), WAIT_S, "all to go")
        drives = list(map(Drive, site.directories))
        wait_for(lambda: not any(d.objects() or d.quarantined() for d in drives), WAIT_S, "objects")


def digest(data):
    """Return what to compare in place of megabytes, whose difference pytest would print."""
    return hashlib.sha256(data).hexdigest()

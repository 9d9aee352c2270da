"""What packed data takes on the nodes' disks, at full size. `pytest -s` shows the ratios."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path
from random import Random

import pytest

from e2e.mounted_cluster import run
from e2e.packed_site import MIB, Scales, packed_site
from e2e.soak import only_at_full_length, slow
from sheepfs.core.geometry import BLOCK_SIZE

pytestmark = [slow, only_at_full_length]

IMAGE_FILES = 300 * MIB


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """An ext4 image of a random sample of the files in /usr."""
    directory = tmp_path_factory.mktemp("image")
    paths = (Path(parent, name) for parent, _, names in os.walk("/usr") for name in names)
    sizes = {
        path: path.stat().st_size for path in paths if path.is_file() and not path.is_symlink()
    }
    # One huge file would decide the ratio.
    sizes = {path: size for path, size in sorted(sizes.items()) if size <= IMAGE_FILES // 10}
    total = 0
    for path in Random(1).sample([*sizes], len(sizes)):
        if total >= IMAGE_FILES:
            break
        copy = directory / "root" / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
        total += sizes[path]
    run("mkfs.ext4", "-q", "-b4096", "-d", directory / "root", directory / "os.raw", "1G")
    yield directory / "os.raw"
    shutil.rmtree(directory)


@pytest.fixture(scope="module", params=["2+1", "4+2"])
def site(request, tmp_path_factory):
    with packed_site(tmp_path_factory.mktemp("space"), request.param, pgs=32) as site:
        site.scales = Scales(site)
        yield site


def test_random_data(site):
    site.scales.weigh_random_data(64 * MIB, rounds=3)


def test_an_operating_system(site, image):
    with image.open("rb") as file:
        blocks = iter(partial(file.read, BLOCK_SIZE), b"")
        size = BLOCK_SIZE * sum(block != bytes(BLOCK_SIZE) for block in blocks)
    site.ask("vdi import", image, "os")
    site.pack("os")
    site.scales.expect("an OS image", size, 0.65)
    run("cmp", image, site.file("os"), timeout_s=300)
    site.scales.delete("os")

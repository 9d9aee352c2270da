"""`tools/package` in a Debian: what it makes is installed on a bare one, and removed again."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import debian_hosts
from e2e.debian_hosts import REPOSITORY, Layer, run_in_tree
from e2e.soak import only_at_full_length

USE = """
for program in sheepctl sheep-cp sheepfs sheepfs-storaged sheepfs-ebs sheepfs-console; do
    $program --version
    test -e /usr/share/man/man1/$program.1.gz
done
id sheepfs
systemd-analyze verify /usr/lib/systemd/system/sheepfs-*
grep -q SHEEPFS_ETCD /etc/default/sheepfs
touch /var/lib/sheepfs/data
"""


@pytest.fixture(params=["bookworm", "trixie"])
def bare(request: pytest.FixtureRequest) -> Path:
    """A Debian as its installer leaves it; kept for the next run."""
    if reason := debian_hosts.missing():
        pytest.skip(reason)
    return debian_hosts.bare_tree(request.param)


@contextmanager
def layer(directory: Path, tree: Path) -> Iterator[Path]:
    """Return a copy of a tree that lasts as long as the block."""
    copy = Layer(directory, tree)
    try:
        yield copy.root
    finally:
        copy.remove()


@only_at_full_length
def test_packages_are_made_installed_and_removed(bare: Path) -> None:
    # An overlay cannot lie on another one, as /tmp may.
    directory = Path("/var/tmp", f"sheepfs-packages-{os.getpid()}")
    with layer(directory / "builds", bare) as builds, layer(directory / "installs", bare) as host:
        subprocess.run(["git", "clone", "-q", REPOSITORY, builds / "root/sheepfs"], check=True)
        run_in_tree(builds, "apt-get update && apt-get install git")
        run_in_tree(builds, "/root/sheepfs/tools/package /root/packages")
        made = sorted((builds / "root/packages").glob("*.deb"))
        assert [deb.name.partition("_")[0] for deb in made] == ["sheepctl", "sheepfs"]
        for deb in made:
            shutil.copy(deb, host / "root")
        run_in_tree(host, f"apt-get update && apt-get install /root/*.deb\n{USE}")
        run_in_tree(host, "apt-get purge sheepfs sheepctl && test -e /var/lib/sheepfs/data")
        assert not (host / "usr/lib/sheepfs").exists()
    directory.rmdir()

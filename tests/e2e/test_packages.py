"""`tools/package` in a Debian: what it makes is installed on a bare one, and removed again."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import debian_hosts
from e2e.debian_hosts import Layer, run_in_tree
from e2e.soak import always_or_at_full_length, slow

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


@pytest.fixture(params=always_or_at_full_length(["bookworm"], ["trixie"]))
def suite(request: pytest.FixtureRequest) -> str:
    """A release of Debian."""
    if reason := debian_hosts.missing():
        pytest.skip(reason)
    return request.param


@contextmanager
def layer(directory: Path, tree: Path) -> Iterator[Path]:
    """Return a copy of a tree that lasts as long as the block."""
    copy = Layer(directory, tree)
    try:
        yield copy.root
    finally:
        copy.remove()


@slow
def test_packages_are_made_installed_and_removed(suite: str) -> None:
    # An overlay cannot lie on another one, as /tmp may.
    directory = Path("/var/tmp", f"sheepfs-packages-{os.getpid()}")
    made = sorted(debian_hosts.packages(suite, directory / "builds").glob("*.deb"))
    with layer(directory / "installs", debian_hosts.bare_tree(suite)) as host:
        assert [deb.name.partition("_")[0] for deb in made] == ["sheepctl", "sheepfs"]
        for deb in made:
            shutil.copy(deb, host / "root")
        run_in_tree(host, f"apt-get update && apt-get install /root/*.deb\n{USE}")
        run_in_tree(host, "apt-get purge sheepfs sheepctl && test -e /var/lib/sheepfs/data")
        assert not (host / "usr/lib/sheepfs").exists()
    directory.rmdir()

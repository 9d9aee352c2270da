"""A purge of the package keeps the metadata, unless it has seen other members of etcd go on."""

import os
import re
import subprocess
import tarfile

import pytest

from harness.paths import REPOSITORY
from sheephost.system.host_etcd import MARK

POSTRM = REPOSITORY / "tools/packaging/debian/sheepfs.postrm"
FILES = ("etc/default/etcd", "etc/sheepfs/identity/identity.key", "var/lib/etcd/default/member/db")


@pytest.fixture
def root(tmp_path):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(MARK)
    return tmp_path


def purge(root):
    environment = {**os.environ, "DPKG_ROOT": str(root)}
    return subprocess.check_output(["sh", POSTRM, "purge"], env=environment, text=True)


def test_the_metadata_and_its_keys_go_into_an_archive_for_root_alone(root):
    said = purge(root)
    purge(root)
    (archive,) = (root / "var/backups").iterdir()
    assert archive.name in said
    assert archive.stat().st_mode & 0o077 == 0
    with tarfile.open(archive) as kept:
        assert all(kept.extractfile(name).read() == MARK.encode() for name in FILES)
    assert not any((root / name).exists() for name in FILES)


def test_the_keys_are_kept_if_etcd_was_purged_first(root):
    (root / "etc/default/etcd").unlink()
    (wants := root / "etc/systemd/system/timers.target.wants").mkdir(parents=True)
    (wants / "sheepfs-export.timer").symlink_to("gone")
    purge(root)
    with tarfile.open(*(root / "var/backups").iterdir()) as kept:
        assert "etc/sheepfs/identity/identity.key" in kept.getnames()


def test_they_stay_in_place_if_no_archive_can_be_written(root):
    (root / "var/backups").touch()
    assert "are kept" in purge(root)
    assert all((root / name).exists() for name in FILES)


@pytest.mark.parametrize("script", [POSTRM, POSTRM.with_suffix(".postinst")], ids=["rm", "inst"])
@pytest.mark.parametrize(
    ("change", "new"), [("/ours/d", "theirs\n"), ("$a more", "ours\ntheirs\nmore\n")]
)
@pytest.mark.parametrize("killed_at", ["dd", "truncate", "nothing"])
def test_a_kill_leaves_a_hard_linked_file_old_or_new(tmp_path, script, change, new, killed_at):
    (file := tmp_path / "fstab").write_text(old := "ours\ntheirs\n")
    os.link(file, link := tmp_path / "link")
    functions = re.findall(r"(?ms)^(?:pad|edit)\(\) .*?^[})]$", script.read_text())
    program = "\n".join([*functions, f"{killed_at}() {{ exit 9; }}", 'edit "$@"'])
    ended = subprocess.run(["sh", "-c", program, "sh", file, change], check=False)
    if killed_at == "nothing":
        assert (ended.returncode, link.read_text()) == (0, new)
    else:
        expected = old if killed_at == "dd" else new
        assert (ended.returncode, link.read_text().split()) == (9, expected.split())

"""A commit has one version however its source arrived, and a later commit has a higher one."""

import os
import shutil
import subprocess

import pytest
from packaging.version import Version

from sheepfs import version
from sheepfs.version import ROOT, SERIES, STAMP, age_key, version_of

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def shell(command, cwd, **more):
    env = {"PATH": os.environ["PATH"], **more}
    return subprocess.check_output(command, shell=True, cwd=cwd, env=env, text=True)


def commit(tree, when):
    make = "git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a"
    shell(f"git init -q && git add . && {make}", tree, GIT_COMMITTER_DATE=when)
    return version_of(tree)


@pytest.fixture
def tree(tmp_path):
    tree = tmp_path / "origin"
    for name in ("sheepfs", "tools/sheepctl"):
        (tree / name).mkdir(parents=True)
        (tree / name / "__init__.py").touch()
    shutil.copy(ROOT / ".gitattributes", tree)
    (tree / STAMP).write_text("$Format:%ct %H$\n")
    if (ROOT / ".git").exists():
        shutil.copy(ROOT / STAMP, tree / STAMP)
    commit(tree, "2027-01-01T00:00:00Z")
    return tree


@pytest.mark.parametrize(
    "fetch",
    [
        "git clone -q --no-tags . ../copy",
        "git clone -q --depth 1 file://$PWD ../copy",
        "git worktree add -q ../copy",
        "git archive --prefix copy/ HEAD | tar -xC ..",
        "git archive --prefix copy/ HEAD sheepfs | tar -xC ..",
        "cp -r . ../copy && { [ $(id -u) != 0 ] || chown -R 12345 ../copy; }",
    ],
)
def test_every_way_to_get_a_commit_gives_its_version(tree, tmp_path, fetch):
    commit(tree, "2027-02-03T06:05:06+02:00")
    shell(fetch, tree)
    name = shell("git rev-parse HEAD", tree)[:8]
    assert version_of(tmp_path / "copy") == f"{SERIES}.20270203040506+g{name}"


def test_later_commits_sort_higher_here_and_for_pip(tree):
    times = ("2027-01-01T09:00:00+08:00", "2027-01-01T01:00:01Z", "2027-10-01T00:00:00Z")
    released = ["0.1.0", "0.2.0", "0.3.20261231003934+g64228979"]
    versions = [*released, version_of(tree), *(commit(tree, when) for when in times)]
    for key in (age_key, Version):
        assert sorted(reversed(versions), key=key) == versions
    assert [str(Version(each)) for each in versions] == versions
    assert commit(tree, times[-1]) != versions[-1]


def test_the_repository_of_another_project_is_not_asked(tree, tmp_path):
    shell("git archive --prefix other/ HEAD sheepfs | tar -xC ..", tree)
    assert commit(tmp_path / "other", "2030-01-01T00:00:00Z") == version_of(tree)


def test_without_git_different_source_still_has_different_versions(tree, monkeypatch):
    monkeypatch.setenv("PATH", "/nonexistent")
    before = version_of(tree)
    (tree / "sheepfs/__init__.py").write_text("changed = True")
    assert version_of(tree) != before
    assert Version(before) > Version("0.2.0")


def test_a_build_stamps_only_its_copy(tree, tmp_path):
    shell("mkdir ../copy && cp -rl sheepfs ../copy", tree)
    version.write_stamp(tmp_path / "copy")
    assert version.commit_of(tmp_path / "copy") == version.commit_of()
    assert not shell("git status --porcelain", tree)

"""Folders and links of the mount, with the real kernel on a cluster in memory."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from fakes.mount_process import MountProcess, can_mount
from harness.scratch import SCRATCH

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")


@pytest.fixture(scope="module")
def mount() -> Iterator[MountProcess]:
    """A mount that other users may reach: into pytest's folders they may not look."""
    if not can_mount():
        pytest.skip("needs /dev/fuse, and root or fusermount3")
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        Path(directory).chmod(0o755)
        mount = MountProcess(Path(directory))
        try:
            mount.start()
            yield mount
        finally:
            mount.clean_up()


def as_nobody(mount: MountProcess, script: str) -> str:
    return mount.ok("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups",
                    "sh", "-ec", script)  # fmt: skip


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A folder as programs copy them: modes, owners, times, attributes, a link."""
    tree = tmp_path / "tree"
    (tree / "a" / "b").mkdir(parents=True)
    for name, mode in (("disk.raw", 0o640), ("a/notes", 0o604), ("a/b/.hidden", 0o600)):
        (tree / name).write_bytes(os.urandom(70_001))
        (tree / name).chmod(mode)
        os.utime(tree / name, (1e9, 1e9 + 0.25))
        if os.geteuid() == 0:
            os.chown(tree / name, 12, 34)
    (tree / "link").symlink_to("a/notes")
    os.utime(tree / "a", (1e9, 1e9))
    return tree


def facts(mount: MountProcess, folder: str | Path) -> list[str]:
    """Type, mode, owner and time of everything in a folder, by name."""
    script = f"cd '{folder}' && find . -mindepth 1 -printf '%P %y %m %U %G %Ts %l\\n' | sort"
    return mount.ok("sh", "-c", script).splitlines()


def test_folders_are_made_listed_moved_and_removed(mount: MountProcess) -> None:
    mount.ok("mkdir", "-p", "images/100/old")
    mount.ok("sh", "-c", "echo disk > images/100/old/vm.raw")
    assert mount.ok("ls", "images/100/old/.", "images/100/old/..").split() == [
        "images/100/old/.:", "vm.raw", "images/100/old/..:", "old",
    ]  # fmt: skip
    mount.fails("not empty", "rmdir", "images/100")
    mount.fails("subdirectory of itself", "mv", "images", "images/100")
    mount.ok("mkdir", "empty")
    mount.ok("mv", "-T", "images", "empty")
    assert mount.ok("cat", "empty/100/old/vm.raw") == "disk\n"
    mount.ok("mv", "empty/100/old/vm.raw", "empty")
    mount.ok("rmdir", "empty/100/old", "empty/100")
    mount.ok("rm", "-r", "empty")
    assert "empty" not in mount.ok("ls").split()


def test_open_file_stays_with_its_folder(mount: MountProcess) -> None:
    assert mount.python("""
os.makedirs("open/in")
f = open("open/in/vm.raw", "w+b", buffering=0)
f.write(b"before")
os.rename("open", "moved")
f.write(b" after")
print(open("moved/in/vm.raw").read())
""") == "before after"  # fmt: skip


def test_a_link_is_followed_replaced_and_deleted(mount: MountProcess) -> None:
    mount.ok("sh", "-ec", "mkdir lf; echo one > lf/one; echo two > lf/two; ln -s one lf/link")
    assert mount.ok("readlink", "lf/link") == "one\n"
    assert mount.ok("cat", "lf/link") == "one\n"
    mount.ok("ln", "-sfn", "two", "lf/link")
    assert mount.ok("cat", "lf/link") == "two\n"
    mount.ok("mv", "lf/one", "lf/link")
    assert mount.ok("cat", "lf/link") == "one\n"
    mount.ok("ln", "-s", "lf", "to-folder")
    assert mount.ok("ls", "to-folder/").split() == ["link", "two"]
    mount.ok("rm", "to-folder")


@needs_root
def test_folders_belong_to_users_as_the_modes_say(mount: MountProcess) -> None:
    mount.ok("mkdir", "-m", "755", "private")
    mount.ok("mkdir", "-m", "1777", "public")
    mount.ok("sh", "-ec", "touch public/root.raw; mkdir -m 2777 group; chgrp 34 group")
    as_nobody(mount, "! touch private/x && ! rm -f public/root.raw && ! mv public/root.raw x")
    as_nobody(mount, "touch public/own.raw && rm public/own.raw && mkdir group/sub && >group/f")
    stat = ("stat", "-c", "%u %g %A", "group/sub", "group/f")
    assert mount.ok(*stat).splitlines() == ["65534 34 drwxr-sr-x", "65534 34 -rw-------"]


@needs_root
def test_the_mounts_own_folder_can_be_given_to_others(mount: MountProcess) -> None:
    as_nobody(mount, "! touch top.raw")
    mount.ok("chmod", "1777", ".")
    as_nobody(mount, "touch top.raw && rm top.raw")
    assert mount.ok("stat", "-c", "%u %a", ".") == "0 1777\n"
    mount.ok("chmod", "755", ".")


@pytest.mark.parametrize("program", ["cp", "tar", "rsync"])
@pytest.mark.parametrize("user", ["root", pytest.param("nobody", marks=needs_root)])
def test_trees_are_copied_with_modes_owners_and_times(
    mount: MountProcess, tree: Path, program: str, user: str
) -> None:
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not installed")
    target = f"{program}-{user}"
    command = {
        "cp": f"cp -a '{tree}/.' {target}",
        "tar": f"tar -C '{tree}' -c . | tar -C {target} -xp",
        "rsync": f"rsync -aX '{tree}/' {target}",
    }[program]
    mount.ok("mkdir", target)
    if user == "nobody":
        mount.ok(
            "sh", "-ec", f"cp -a '{tree}' {target}.from; chown -R {NOBODY} {target} {target}.from"
        )
        command = command.replace(str(tree), f"{target}.from")
        as_nobody(mount, command)
        expected = [line.replace(" 34 ", f" {NOBODY} ") for line in facts(mount, f"{target}.from")]
        found = [line.replace(" 0 ", f" {NOBODY} ") for line in facts(mount, target)]
        assert found == [line.replace(" 0 ", f" {NOBODY} ") for line in expected]
    else:
        mount.ok("sh", "-ec", command)
        assert facts(mount, target) == facts(mount, tree)
    mount.ok("diff", "-r", tree, target)

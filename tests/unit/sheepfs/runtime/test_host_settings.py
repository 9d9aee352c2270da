"""/etc/default/sheepfs: every program finds the cluster that its host was set up for."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from e2e.soak import slow
from sheepctl.__main__ import main
from sheepfs import __version__
from sheepfs.core.errors import UsageError
from sheepfs.mount.__main__ import parse
from sheepfs.runtime import service
from sheepfs.runtime.service import find_cluster


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of a host on which nothing is exported."""
    monkeypatch.delenv("SHEEPFS_ETCD")
    file = tmp_path / "sheepfs"
    monkeypatch.setattr(service, "SETTINGS_FILE", str(file))
    return file


def test_without_a_file_it_is_the_etcd_of_this_host(settings: Path) -> None:
    assert find_cluster(None, None) == ("127.0.0.1:2379", "default")


def test_what_is_typed_wins_over_the_environment_and_that_over_the_file(
    settings: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.write_text(
        "# ours\nSHEEPFS_ETCD='a:1,b:1'\nSHEEPFS_CLUSTER=prod\nMOUNT_OPTIONS=-v -f\n"
    )
    assert find_cluster(None, None) == ("a:1,b:1", "prod")
    assert find_cluster("b:1", None) == ("b:1", "prod")
    assert find_cluster(None, "test") == ("a:1,b:1", "test")
    monkeypatch.setenv("SHEEPFS_CLUSTER", "other")
    assert find_cluster(None, None) == ("a:1,b:1", "other")
    monkeypatch.delenv("SHEEPFS_CLUSTER")
    monkeypatch.setenv("SHEEPFS_ETCD", "c:1")
    assert find_cluster(None, None) == ("c:1", "default"), "the file's cluster is another etcd's"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("export SHEEPFS_ETCD=a:1\n", "'export SHEEPFS_ETCD=a:1' is not of the form NAME=VALUE"),
        ("SHEEPFS_ETDC=a:1\n", "there is no SHEEPFS_ETDC, only SHEEPFS_ETCD"),
        ("\xff\xfe", "cannot read"),
    ],
)
def test_what_is_wrong_in_the_file_is_said(settings: Path, text: str, problem: str) -> None:
    settings.write_bytes(text.encode("latin-1"))
    with pytest.raises(UsageError, match=f"{settings}.*") as caught:
        find_cluster(None, None)
    assert problem in str(caught.value)


def test_sheepctl_and_the_mount_go_by_it(
    settings: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings.write_text("SHEEPFS_ETCD=127.0.0.1:1\n")
    assert parse(["/mnt"]).etcd == "127.0.0.1:1"
    assert main(["cluster", "status"]) == 1
    assert "127.0.0.1:1 " in capsys.readouterr().err
    settings.write_text("nonsense\n")
    assert main(["cluster", "status"]) == 2
    assert "nonsense" in capsys.readouterr().err


@slow
@pytest.mark.parametrize(
    ("program", "module"),
    [
        ("sheepfs", "sheepfs.mount"),
        ("sheepfs-storaged", "storaged"),
        ("sheepctl", "sheepctl"),
        ("sheepfs-ebs", "ebs"),
        ("sheep-cp", "sheepctl.sheep_cp"),
    ],
)
def test_every_program_tells_its_version(program: str, module: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", module, "--version"], capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (0, f"{program} {__version__}\n")

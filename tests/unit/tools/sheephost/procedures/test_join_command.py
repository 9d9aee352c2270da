"""What `sheepctl join` does but for whole hosts; those are in tests/e2e/test_three_hosts.py."""

from __future__ import annotations

import json
import shutil
import subprocess
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from sheepctl.commands import cluster_setup, join
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY
from sheepfs.identity.roles import Role
from sheephost.plan import steps
from sheephost.plan.steps import Step, carry_out, with_settings, without_settings
from sheephost.system import enrollment, host_etcd, host_plan
from sheephost.system.host_plan import check_address, own_address
from sheephost.system.token import Token

TOKEN = Token("prod", "https://10.0.0.1:2379", {"identity.key": "secret\n" * 30})


def test_a_token_is_one_word_that_has_it_all(tmp_path: Path) -> None:
    word = TOKEN.encode()
    assert word.isascii()
    assert not set(word) & set(" '\"$\\`\n")
    found = Token.decode(f" {word}\n")
    assert found == TOKEN
    found.unpack(tmp_path)
    assert (tmp_path / "identity.key").read_text() == "secret\n" * 30
    assert (tmp_path / "identity.key").stat().st_mode & 0o77 == 0


@pytest.mark.parametrize(
    "text",
    [
        "",
        "sheepfs-",
        "host1:2379",
        TOKEN.encode()[:-9],
        TOKEN.encode()[:40],
        Token("prod", "", {"a": "0" * (1 << 20)}).encode(),
        Token("prod", "", {"../../etc/passwd": "root"}).encode(),
    ],
)
def test_what_is_no_token_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="this"):
        Token.decode(text)


def test_settings_are_changed_and_all_else_stays() -> None:
    text = "# ours\nSHEEPFS_ETCD=a:1\nMOUNT_OPTIONS=-v\nSHEEPFS_ETCD=b:1"
    assert with_settings(text, {"SHEEPFS_ETCD": "c:1", "SHEEPFS_CLUSTER": "x"}) == (
        "# ours\nSHEEPFS_ETCD=c:1\nMOUNT_OPTIONS=-v\nSHEEPFS_CLUSTER=x\n"
    )
    assert with_settings("", {"A": "1"}) == "A=1\n"


def test_who_leaves_takes_only_his_own_settings_along() -> None:
    text = "# ours\nSHEEPFS_ETCD=a:1\nMOUNT_OPTIONS=-v\n#SHEEPFS_ETCD=c:1"
    left = "# ours\nMOUNT_OPTIONS=-v\n#SHEEPFS_ETCD=c:1"
    assert without_settings(text, ("SHEEPFS_ETCD", "SHEEPFS_CLUSTER")) == left


def test_after_a_failure_the_same_steps_go_on(capsys: pytest.CaptureFixture[str]) -> None:
    done: list[str] = []
    is_broken = True

    def second() -> None:
        if is_broken:
            raise TerminalError("no disk")
        done.append("second")

    steps = [
        Step("the first", lambda: done.append("first"), lambda: "first" in done),
        Step("the second", second),
    ]
    carry_out(steps, dry_run=True)
    assert done == []
    with pytest.raises(TerminalError):
        carry_out(steps, dry_run=False)
    is_broken = False
    capsys.readouterr()
    carry_out(steps, dry_run=False)
    assert done == ["first", "second"]
    assert "[1/2] the first: is done" in capsys.readouterr().out


@pytest.mark.parametrize("text", ["host1", "127.0.0.1", "0.0.0.0", "::1", "10.0.0", ""])
def test_an_address_at_which_nobody_else_reaches_a_host_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        check_address(text)


def test_a_host_knows_its_own_address() -> None:
    assert own_address(["198.51.100.7", "127.0.0.1"]) == "127.0.0.1"
    assert own_address(["198.51.100.7"]) is None


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that counts as a disk of this host; nothing is mounted."""
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    if shutil.which("wipefs") is None:
        pytest.skip("wipefs is not installed")
    real = steps.run

    def run(*words: Any, **more: Any) -> str:
        return real(*words, **more) if words[0] in ("wipefs", "mkfs.ext4", "blkid") else ""

    monkeypatch.setattr("sheephost.system.host_plan.run", run)
    monkeypatch.setattr(host_plan, "DISK", tmp_path / "disk1")
    monkeypatch.setattr(host_plan, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr("stat.S_ISBLK", lambda _: True)
    path = tmp_path / "sdb"
    with path.open("wb") as file:
        file.truncate(64 << 20)
    return path


def label(disk: Path) -> str:
    found = subprocess.run(["e2label", disk], capture_output=True, text=True, check=False)
    return found.stdout.strip()


def test_an_empty_disk_is_formatted_once(disk: Path, tmp_path: Path) -> None:
    for _ in range(2):
        host_plan.use_disk(disk)
        assert label(disk) == host_plan.LABEL
    assert (tmp_path / "fstab").read_text().count("ext4") == 1


def test_a_disk_with_signatures_of_two_kinds_is_left_alone(disk: Path) -> None:
    """What blkid says of it is nothing."""
    subprocess.run(["mkfs.ext4", "-q", "-L", "photos", disk], check=True)
    with disk.open("r+b") as file:
        # Of this kind, every version of blkid checks only the magic.
        file.seek(64 << 10)
        file.write(b"ReIsEr4")
    assert not subprocess.run(["blkid", "-p", disk], capture_output=True, check=False).stdout
    with pytest.raises(UsageError, match="ext4 photos"):
        host_plan.use_disk(disk)
    assert label(disk) == "photos"


def test_a_locked_disk_is_told_to_be_unlocked(disk: Path) -> None:
    if shutil.which("cryptsetup") is None:
        pytest.skip("cryptsetup is not installed")
    line = "cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file -"
    subprocess.run([*line.split(), disk], input=b"the administrator's", check=True)
    with pytest.raises(UsageError, match=r"is encrypted.*cryptsetup open"):
        host_plan.use_disk(disk)


def test_the_data_of_a_node_is_not_covered_by_a_disk(disk: Path, tmp_path: Path) -> None:
    (tmp_path / "disk1").mkdir()
    (tmp_path / "disk1" / "sheepfs.json").write_text("{}")
    with pytest.raises(UsageError, match="joined without --drive"):
        host_plan.use_disk(disk)
    assert label(disk) == ""


def test_another_disk_than_the_one_in_use_is_not_taken_for_it(
    disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After `sheepctl leave` the old disk is still mounted, and the new one is to be used."""
    monkeypatch.setattr(host_plan, "DISK", Path("/proc"))
    monkeypatch.setattr(Path, "is_block_device", lambda _: True)
    step, _ = host_plan._storage(disk)
    assert not step.is_done()
    with pytest.raises(UsageError, match="another drive is mounted at /proc"):
        host_plan.use_disk(disk)
    assert label(disk) == ""


def test_who_began_a_cluster_joins_no_other_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrollment, "IDENTITY", tmp_path / "identity")
    monkeypatch.setattr(enrollment, "NEW", tmp_path)
    with pytest.raises(UsageError, match="`sheepctl leave` undoes that"):
        enrollment.refuse_second_cluster(Authority.create("default").certificate)
    enrollment.refuse_second_cluster()  # `sheepctl cluster init` goes on.


def test_a_second_host_of_the_same_name_is_told_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [{"ID": 1, "name": host_etcd._name(), "peerURLs": ["https://10.0.0.1:2380"]}]
    done: list[Any] = []

    def run(*words: Any, **_: Any) -> str:
        done.append(words)
        return json.dumps({"members": members})

    monkeypatch.setattr(host_etcd, "run", run)
    monkeypatch.setattr(host_etcd.HostEtcd, "check_version", lambda *_: None)
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "etcd")
    with pytest.raises(UsageError, match="hostnamectl set-hostname"):
        host_etcd.HostEtcd("10.0.0.2", tmp_path).join(["10.0.0.1"])
    assert all("list" in words for words in done)


def test_a_disk_does_not_take_the_place_of_one_that_is_away(disk: Path, tmp_path: Path) -> None:
    (tmp_path / "fstab").write_text(f"UUID=other {tmp_path / 'disk1'} ext4 nofail 0 2\n")
    with pytest.raises(UsageError, match="has another drive at"):
        host_plan.use_disk(disk)
    assert label(disk) == ""


@pytest.mark.parametrize(
    ("role", "address", "witness", "disk_given", "advice"),
    [
        (Role.MOUNT, "10.0.0.3", False, None, "--witness"),
        (Role.MOUNT, None, True, None, "sheepctl cluster token"),
        (Role.NODE, None, True, None, "--replaces"),
        (Role.NODE, "10.0.0.3", True, Path("/dev/sdb"), "leave --drive out"),
    ],
)
def test_a_witness_that_would_get_no_etcd_is_refused(
    role: Role, address: str | None, witness: bool, disk_given: Path | None, advice: str
) -> None:
    with pytest.raises(UsageError, match=advice):
        join._check_part(Namespace(witness=witness, disk=disk_given), ["10.0.0.3"], address, role)


def test_etcd_keeps_the_ports_of_the_first_try(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_etcd, "run", lambda *_, **__: '{"members": []}')
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "etcd")
    monkeypatch.setattr(host_etcd, "DATA", tmp_path / "data")
    for clients, peers in ((80, None), (65535, None), (3000, 3000), (6999, None)):
        with pytest.raises(UsageError, match="port"):
            cluster_setup._ports(clients, peers)
    host_etcd.HostEtcd("10.0.0.1", tmp_path, cluster_setup._ports(12379, None)).begin()
    assert cluster_setup._ports(12379, 12380) == (12379, 12380)
    with pytest.raises(UsageError, match="--etcd-port 12379 --etcd-peer-port 12380"):
        cluster_setup._ports(2379, None)


@pytest.fixture
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Where the operator's drop-in for etcd would be, and the package's; nothing is run."""
    monkeypatch.setattr(host_etcd, "run", lambda *_, **__: "")
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "etcd")
    monkeypatch.setattr(host_etcd, "DATA", tmp_path / "data")
    monkeypatch.setattr(host_etcd, "UNITS", (tmp_path / "etc", tmp_path / "lib"))
    return tmp_path / "etc" / host_etcd.DROP_IN, tmp_path / "lib" / host_etcd.DROP_IN


def step_of(what: str, mount: Path = Path("/mnt/vdis")) -> Step:
    """Return one step of a host that keeps metadata, and has its certificate."""
    if shutil.which("systemd-escape") is None:
        pytest.skip("systemd is not installed")
    plan = host_plan.HostPlan("default", ["10.0.0.1"], None, mount)
    return next(step for step in host_plan.steps(plan, "10.0.0.1", None, []) if what in step.what)


def test_without_the_package_etcd_gets_its_drop_in_until_it_ends(units: tuple[Path, Path]) -> None:
    carry_out([step_of("at boot")], dry_run=False)
    assert "Restart=on-failure" in units[0].read_text()
    host_etcd.HostEtcd.end()
    assert not units[0].exists()


@pytest.mark.parametrize("whose", [0, 1], ids=["operator", "package"])
def test_a_drop_in_of_others_is_neither_hidden_nor_removed(
    units: tuple[Path, Path], whose: int
) -> None:
    steps.write(units[whose], "theirs")
    carry_out([step_of("at boot")], dry_run=False)
    assert not units[1 - whose].exists()
    host_etcd.HostEtcd.end()
    assert units[whose].read_text() == "theirs"


@pytest.mark.parametrize("address", ["10.0.0.1", None])
def test_only_a_host_that_keeps_metadata_exports_it(address: str | None) -> None:
    plan = host_plan.HostPlan("default", ["10.0.0.1"], None, Path("/mnt"), is_witness=True)
    planned = [step.what for step in host_plan.steps(plan, address, None, [])]
    assert ("hourly metadata exports" in planned) == bool(address)


def test_the_mount_is_at_the_real_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "real")
    monkeypatch.chdir(tmp_path)
    assert step_of("the mount", Path("link/vdis")).what == f"the mount at {tmp_path}/real/vdis"


@pytest.fixture
def identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The identity of a host on which `sheepctl cluster init` has made it."""
    for module in (enrollment, host_plan):
        monkeypatch.setattr(module, "IDENTITY", tmp_path / "identity")
    monkeypatch.setattr(enrollment, "NEW", tmp_path / "authority")
    monkeypatch.setattr(shutil, "chown", lambda *_: None)
    enrollment.make_authority("default", "10.0.0.1")
    return tmp_path / "identity"


def test_a_key_that_was_written_but_not_shared_is_shared_by_the_next_try(identity: Path) -> None:
    step = step_of("certificate")
    (identity / KEY).chmod(0o600)
    assert not step.is_done()
    step.do()
    assert step.is_done()


@pytest.mark.parametrize("written", range(5))
def test_init_goes_on_after_any_file_of_its_certificates(identity: Path, written: int) -> None:
    files = [enrollment.NEW / file for file in (AUTHORITY_KEY, AUTHORITY)]
    files += [identity / file for file in (KEY, CERTIFICATE, AUTHORITY)]
    for file in files[written:]:
        file.unlink()
    assert not host_plan.has_identity()
    enrollment.make_authority("default", "10.0.0.1")
    assert describe(identity).authority == Authority.load(enrollment.NEW).id


async def test_init_finishes_removing_the_authority_that_etcd_has(
    identity: Path, fake_etcd: Any
) -> None:
    (enrollment.NEW / AUTHORITY_KEY).unlink()
    await enrollment.keep_authority(fake_etcd, "default")
    assert not enrollment.is_init_begun()


def test_a_host_that_lost_the_address_of_its_etcd_is_told_how_to_move_it(
    units: tuple[Path, Path],
) -> None:
    host_etcd.SETTINGS.write_text(f"{host_etcd.MARK}ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:1")
    with pytest.raises(UsageError, match=r"add --replaces 10\.0\.0\.1"):
        join._check_move(["10.0.0.1", "10.0.0.2"], None)
    join._check_move(["10.0.0.1", "10.0.0.2"], "10.0.0.1")
    join._check_move(["10.0.0.11", "10.0.0.2"], "10.0.0.11")
    with pytest.raises(UsageError, match="alone keeps metadata"):
        join._replaced(["10.0.0.1"], "10.0.0.1")

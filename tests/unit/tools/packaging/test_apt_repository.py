"""The repository of `tools/package`, made of empty packages, and read by the real apt."""

import subprocess

import pytest

from e2e.signing import signer
from e2e.soak import in_soak, slow
from harness.prerequisites import needs

pytestmark = needs("apt-ftparchive", "gpg", "gpg-agent")


@pytest.fixture
def sign():
    with signer() as made:
        yield made


def add_package(directory, name, version, architecture="amd64"):
    control = directory / "tree/DEBIAN/control"
    control.parent.mkdir(parents=True, exist_ok=True)
    control.write_text(
        f"Package: {name}\nVersion: {version}\nArchitecture: {architecture}\n"
        "Maintainer: nobody\nDescription: nothing\n"
    )
    subprocess.run(["dpkg-deb", "-Znone", "--build", directory / "tree", directory], check=True)


def offered(directory, suite, architecture="amd64"):
    """Return the versions that a new host sees."""
    host, apt = directory / f"{suite}-{architecture}", directory / "apt"
    for folder in ("etc/apt", "var/lib/apt/lists", "var/cache/apt"):
        (host / folder).mkdir(parents=True)
    source = f"deb [signed-by={apt}/sheepfs.asc] file:{apt} {suite} main"
    (host / "etc/apt/sources.list").write_text(source)
    settings = f'Dir "{host}"; APT::Architecture "{architecture}"; APT::Sandbox::User "root";'
    (host / "apt.conf").write_text(settings)
    env = ["env", f"APT_CONFIG={host}/apt.conf"]
    subprocess.run([*env, "apt-get", "update"], check=True)
    rows = subprocess.check_output([*env, "apt-cache", "madison", "sheepfs", "sheepfs-pve"])
    return {"=".join(row.split()[:3:2]) for row in rows.decode().splitlines()}


@slow
def test_each_host_is_offered_the_packages_of_its_release_and_processor(tmp_path, sign):
    for version in ("1~deb12", "2~deb12", "2~deb13"):
        add_package(tmp_path, "sheepfs", version)
    add_package(tmp_path, "sheepfs", "3~deb13", "arm64")
    add_package(tmp_path, "sheepfs-pve", "2~deb13", "all")
    sign(tmp_path).check_returncode()
    assert offered(tmp_path, "bookworm") == {"sheepfs=1~deb12", "sheepfs=2~deb12"}
    assert offered(tmp_path, "trixie", "arm64") == {"sheepfs=3~deb13", "sheepfs-pve=2~deb13"}


@in_soak
def test_a_mistake_leaves_the_repository_as_it_was(tmp_path, sign):
    (tmp_path / "apt").mkdir()
    assert "has not made it" in sign(tmp_path).stderr
    (tmp_path / "apt").rmdir()
    assert "has no packages" in sign(tmp_path).stderr
    for version in ("1~deb12", "2~deb12"):
        add_package(tmp_path, "sheepfs", version)
        sign(tmp_path).check_returncode()
    add_package(tmp_path, "sheepfs", "3~deb12")
    assert "no secret key" in sign(tmp_path, "another").stderr
    (tmp_path / "sheepfs_4~deb12_amd64.deb").write_text("cut short")
    assert "is damaged" in sign(tmp_path).stderr
    assert offered(tmp_path, "bookworm") == {"sheepfs=1~deb12", "sheepfs=2~deb12"}

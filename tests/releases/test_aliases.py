"""What a release let programs import still imports, except what gone.txt lists."""

import subprocess
import sys
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest

from e2e.soak import in_soak, slow
from fakes.machine import FakeMachine
from fakes.snapshot_taker import KEYS, take_snapshot
from harness.paths import REPOSITORY
from releases import LATEST, RELEASES
from releases.alias_tables import moved_modules, moved_names, path_of
from releases.interface import missing_from
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.core.errors import QuotaExceededError, VdiExistsError
from sheepfs.metadata.catalog import Catalog

FORMS = (
    "import {module}; {module}.__name__",
    "from {package} import {last}",
    "from {module} import {name}",
)


def gone():
    lines = Path(__file__).with_name("gone.txt").read_text().splitlines()
    rows = [line.split() for line in lines if line and not line.startswith("#")]
    return {(module, name) for module, *names in rows for name in names}


@slow
def test_every_name_of_the_latest_release_imports_and_takes_its_arguments():
    assert missing_from(LATEST) - gone() == set()


@slow
def test_all_releases_together_miss_exactly_what_is_listed_as_gone():
    assert set().union(*map(missing_from, RELEASES)) == gone()


def test_each_old_path_is_the_new_module_or_name_itself():
    """Except those of `sheephost`, which `sheepctl.released` adapts to the released arguments."""
    for old, new in moved_modules().items():
        assert not path_of(old).with_suffix(".py").exists(), f"an alias hides {old}"
        assert import_module(old) is import_module(new) or new.startswith("sheephost.")
    # Only now, since the rows of one old module may hide those of another with the same successor.
    for (old, name), (new, new_name) in moved_names().items():
        found = getattr(import_module(old), name)
        assert found == attrgetter(new_name)(import_module(new)) or new.startswith("sheephost.")

    health = import_module("sheepctl.analysis.health")
    assert health.__name__ == health.__spec__.name == "sheepfs.admin.nodes.figures"


@in_soak
@pytest.mark.parametrize("form", FORMS, ids=["import", "from_package", "from_module"])
def test_each_old_path_imports_in_a_new_interpreter(form):
    lines = []
    for module, name in (*moved_names(), *((each, "__name__") for each in moved_modules())):
        package, _, last = module.rpartition(".")
        lines.append(form.format(module=module, package=package, last=last, name=name))
    # `local` is not installed, and is found only in tools/.
    where = REPOSITORY / "tools"
    subprocess.run([sys.executable, "-"], input="\n".join(lines), text=True, cwd=where, check=True)


def test_a_star_imports_the_names_that_moved():
    for module, wanted in (
        ("sheepctl.setup.host_plan", {"DISK", "HostPlan", "check_host"}),
        ("sheepctl.commands.host_restart", {"HostRestart", "host_restart"}),
    ):
        names = {}
        exec(f"from {module} import *", names)
        assert wanted <= names.keys()


def test_what_never_was_there_is_the_usual_error():
    for folder in ("sheepctl.analysis", "sheepfs", "sheepfs.api.backups", "sheepfs.fuse"):
        with pytest.raises(ModuleNotFoundError, match=f"No module named '{folder}.nothing'"):
            import_module(f"{folder}.nothing")
    with pytest.raises(ImportError):
        from sheepctl.output import nothing  # noqa: F401


def test_adapted_classes_recognize_their_own_instances(tmp_path, monkeypatch):
    old = import_module("sheepctl.setup.etcd_restart")
    assert old.EtcdRestart is old.EtcdRestart

    machine = FakeMachine(tmp_path)
    monkeypatch.setattr("sheepctl.released.HERE", machine)
    old = import_module("sheepctl.setup.host_etcd")
    machine.write(machine.etcd_settings, f"{old.MARK}\nETCD_ADVERTISE_CLIENT_URLS=https://a:1\n")
    former = old.HostEtcd("b", machine.identity_dir).at_former_address()
    assert (type(former), former.address) == (old.HostEtcd, "a")


async def test_methods_that_only_released_programs_call_do_what_they_did(fake_etcd):
    assert KEYS.request(7, "ab") == f"{KEYS.requests}7/ab"

    outcome = Outcome()
    for what, error in ("full", QuotaExceededError), ("taken", VdiExistsError):
        with outcome.step(what):
            raise error(what)
    assert outcome.over_quota == {"full"}

    catalog = Catalog(fake_etcd, KEYS)
    vdi = (await catalog.vdis.create("old.raw", 5)).id
    await take_snapshot(catalog, fake_etcd, "old.raw", "daily")
    await catalog.vdis.create("taken.raw", 5)
    await catalog.vdis.delete("old.raw")
    with pytest.raises(VdiExistsError):
        await catalog.names.rename_retired("old.raw", "taken.raw")
    await catalog.names.rename_retired("old.raw", "new.raw")
    assert [each.vdi_name for each in await catalog.snapshots.of(vdi)] == ["new.raw"]
    await catalog.names.check_free("old.raw")

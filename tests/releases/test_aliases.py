"""What a release let programs import still imports."""

import importlib

import pytest

from releases.interface import broken, released_modules

GONE = {
    "sheepfs.replication.object_reader": "Later",
    "storaged.leader.leader": "FOLLOW_PINGS_PER_S",
    "storaged.leader.liveness": "PARALLEL_PINGS",
    "storaged.leader.ping": "ping_by_link",
    "storaged.recovery.recovery": "MARK_AT_ONCE FINAL_TRIES YIELD_S YIELD_PATIENCE_S",
    "storaged.replica.pace": "Pace START FLOOR CEILING LESS MORE_PER_S LATE_S IDLE_S",
    "storaged.replica.pacing": "cost LOOK_FOR_S SERVE_PATIENCE_S",
    "storaged.replica.replica": "as_buffer",
    "storaged.replica.resync_from_peer": "Children FirstInDoubtError",
    "storaged.replica.trust": "copy_map",
    "storaged.scrub.schedule": "QUIET_REQUESTS BUSY_REQUESTS BUSY_SHARE ClientLoad allowed_rate",
    "storaged.space.emptypools": "waiting_pools",
    "storaged.space.reclaim": "tell CALL_TIMEOUT_S",
    "storaged.store.directory": "DataDirectory",
    "storaged.store.doubts": "Doubter",
    "storaged.store.entry": "OK SUSPECT CORRUPT Overlay OpenFile open_overlay",
    "storaged.store.format": "mismatches bitmap_of",
    "storaged.store.index": "INDEX MAX_CHANGES IndexKind Index",
    "storaged.store.objects": "ObjectStore",
    "storaged.store.patch": "nothing_but_damage",
    "storaged.store.reader": "HOLE MISSING Reader",
    "storaged.store.removed": "RemovedFiles",
    "storaged.store.startup": "complete",
}
"""Internals of the daemon and the data path whose jobs no longer exist."""
GONE_MODULES = {
    "sheepfs.mount.window",
    "sheepfs.replication.local_copies",
    "storaged.replica.durability",
    *(f"storaged.store.{name}" for name in ("dirtylog", "flush", "open_files")),
    *(f"storaged.store.{name}" for name in ("patcher", "sharing", "writer")),
}
"""Those that only served a file for each object, or that the scheduler has replaced."""


def test_every_name_of_an_early_daemon_imports():
    found = {
        module: broken(module, source, with_calls=False)
        for module, source in released_modules("b71d4b1")
    }
    assert {module for module, names in found.items() if names is None} == GONE_MODULES
    assert {module: names for module, names in found.items() if names} == {
        module: set(names.split()) for module, names in GONE.items()
    }


def test_every_name_of_the_latest_release_imports_and_takes_its_arguments():
    for module, source in released_modules("1f8133bb"):
        assert broken(module, source, with_calls=not module.startswith("storaged")) == set(), module


def test_an_old_path_is_the_new_module_itself():
    import sheepctl.analysis.tree
    from sheepctl.analysis import health

    assert sheepctl.analysis.tree is importlib.import_module("sheepfs.admin.disks.ancestry")
    assert health.__name__ == health.__spec__.name == "sheepfs.admin.nodes.figures"


@pytest.mark.parametrize("old", ["api.guest_agent", "api.schedules.guests"])
def test_what_talks_to_guests_keeps_its_paths(old):
    new = f"sheepfs.admin.hypervisor.{old.rpartition('.')[2]}"
    assert importlib.import_module(f"sheepfs.{old}") is importlib.import_module(new)


def test_what_never_was_there_is_the_usual_error():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("sheepctl.analysis.nothing")
    with pytest.raises(ImportError):
        from sheepctl.output import nothing  # noqa: F401

"""sheepfs: replicated block storage for virtual machines.

    with sheepfs.connect() as cluster:
        disk = cluster.create_vdi("vm1.raw", "20G")

The names here are the public API; docs/reference/python.md explains them. Each is imported on
first use: the daemons import this package too, and need none of them. Type checkers read
`__init__.pyi`.
"""

import sys
from importlib import import_module

_PUBLIC = {
    "sheepfs.api.blocking": ("connect", "Connection", "Vdi", "Snapshot"),
    "sheepfs.admin.base.connection": ("connect_async",),
    "sheepfs.admin.nodes.drives": ("Drive",),
    "sheepfs.admin.health.health": ("Health",),
    "sheepfs.admin.repair.damage": ("DamageReport", "DamagedFile", "DamagedRange"),
    "sheepfs.admin.nodes.classes": ("HotClass",),
    "sheepfs.admin.cold.pools": ("ColdPoolInfo", "ColdStatus", "Packing"),
    "sheepfs.admin.nodes.nodes": ("NodeStatus",),
    "sheepfs.admin.disks.quotas": ("Quota",),
    "sheepfs.admin.base.records": (
        *("VdiInfo", "SnapshotInfo", "TrashItem"),
        *("Deleted", "SpaceUsed", "Unlocked"),
        *("VdiCold", "VdiColdPolicy", "ColdSpace", "Protection"),
    ),
    "sheepfs.api.vdi_file": ("VdiFile",),
    "sheepfs.admin.backup.vms.listing": ("VmInfo",),
    "sheepfs.admin.backup.vms.restoring": ("RestoredVm",),
    "sheepfs.admin.backup.vms.saved": ("SavedVm", "VmBackup"),
    "sheepfs.core.errors": ("SheepError", "FileError", "ErrorCode"),
}
__all__ = [name for names in _PUBLIC.values() for name in names]

_NOW_IN_RUNTIME = (
    "buffers", "callbacks", "dates", "durable", "feedback", "hold_table", "host_settings",
    "journal", "mountinfo", "poller", "scheduler", "service", "storage_network", "syscalls",
    "tasks", "turns", "units", "write_cache",
)  # fmt: skip
_MOVED = dict.fromkeys(_NOW_IN_RUNTIME, "sheepfs.runtime") | {"http_service": "sheepfs.monitoring"}


def __getattr__(name: str) -> object:
    if name == "__version__":
        # Kept, so that a process does not take on the version of source that is installed later.
        return globals().setdefault(name, import_module("sheepfs.version").version_of())
    for module, names in _PUBLIC.items():
        if name in names:
            return getattr(import_module(module), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})


class _OldPaths:
    """Finds the modules that have left this folder. It is asked only if nothing else finds one."""

    @staticmethod
    def find_spec(name: str, *_: object) -> object:
        package, _dot, module = name.partition(".")
        if package != __name__ or module not in _MOVED:
            return None
        finder = import_module("sheepfs.aliases").Finder({name: f"{_MOVED[module]}.{module}"})
        return finder.find_spec(name, None)


sys.meta_path.append(_OldPaths)

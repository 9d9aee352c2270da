"""sheepfs: replicated block storage for virtual machines.

    with sheepfs.connect() as cluster:
        disk = cluster.create_vdi("vm1.raw", "20G")

The names here are the public API; docs/reference/python.md explains them. Each is imported on
first use: the daemons import this package too, and need none of them. Type checkers read
`__init__.pyi`.
"""

from importlib import import_module

_PUBLIC = {
    "sheepfs.api.blocking": ("connect", "Connection", "Vdi", "Snapshot"),
    "sheepfs.api.connection": ("connect_async",),
    "sheepfs.api.drives": ("Drive",),
    "sheepfs.api.health": ("Health",),
    "sheepfs.api.damage": ("DamageReport", "DamagedFile", "DamagedRange"),
    "sheepfs.api.classes": ("HotClass",),
    "sheepfs.api.cold_pools": ("ColdPoolInfo", "ColdStatus", "Packing"),
    "sheepfs.api.nodes": ("NodeStatus",),
    "sheepfs.api.quotas": ("Quota",),
    "sheepfs.api.records": (
        *("VdiInfo", "SnapshotInfo", "TrashItem"),
        *("Deleted", "SpaceUsed", "Unlocked"),
        *("VdiCold", "VdiColdPolicy", "ColdSpace", "Protection"),
    ),
    "sheepfs.api.vdi_file": ("VdiFile",),
    "sheepfs.api.vms.listing": ("VmInfo",),
    "sheepfs.api.vms.restoring": ("RestoredVm",),
    "sheepfs.api.vms.saved": ("SavedVm", "VmBackup"),
    "sheepfs.core.errors": ("SheepError", "FileError", "ErrorCode"),
}
__all__ = [name for names in _PUBLIC.values() for name in names]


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

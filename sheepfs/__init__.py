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
_MOVED = {
    **{f"sheepfs.{name}": f"sheepfs.runtime.{name}" for name in _NOW_IN_RUNTIME},
    "sheepfs.accounts": "sheepfs.cluster.accounts",
    "sheepfs.backend": "sheepfs.core.backend",
    "sheepfs.callbacks:ignore_answer": "sheepfs.net.link",
    "sheepfs.connecting": "sheepfs.cluster.connecting",
    "sheepfs.fuse.*": "sheepfs.mount",
    "sheepfs.fuse.copies": "sheepfs.mount.copy_requests",
    "sheepfs.fuse.daemon": "sheepfs.mount.background",
    "sheepfs.fuse.namespace:STATFS_BLOCK": "sheepfs.mount.protocol",
    "sheepfs.fuse.requests": "sheepfs.mount.file_requests",
    "sheepfs.holding.abandoned": "sheepfs.cluster.abandoned",
    "sheepfs.holding.abandoned:ASKED,ASK_TIMEOUT_S": "sheepfs.metadata.claims",
    "sheepfs.holding.holding": "sheepfs.cluster.attachments",
    "sheepfs.holding.holding:Attacher": "sheepfs.volume.attacher",
    "sheepfs.holding.holding:Holding": "sheepfs.cluster.attachments:Attachments",
    "sheepfs.holding.requests": "sheepfs.cluster.holder_requests",
    "sheepfs.holding.work": "sheepfs.cluster.holder_operations",
    "sheepfs.holding.work:HolderWork": "sheepfs.cluster.holder_operations:HolderOperations",
    "sheepfs.http_service": "sheepfs.monitoring.http_service",
    "sheepfs.kernels.cached_blocks:is_cached,read_cached": "sheepfs.kernels.local_blocks",
    "sheepfs.layers.commits:ABANDON_S,attachment_of": "sheepfs.cluster.layer_transactions",
    "sheepfs.layers.image": "sheepfs.volume.stored_image",
    "sheepfs.layers.image:Objects": "sheepfs.core.stored_map",
    "sheepfs.layers.inventory": "sheepfs.cluster.space_used",
    "sheepfs.layers.inventory:Inventory,Replica,take_inventory": "sheepfs.replication.inventory",
    "sheepfs.layers.inventory:PAGES_AT_ONCE,stored_entries": "sheepfs.core.stored_map",
    "sheepfs.layers.rewriting": "sheepfs.cluster.rewriting",
    "sheepfs.layers.sharing": "sheepfs.cluster.range_copy",
    "sheepfs.layers.snapshots": "sheepfs.cluster.snapshots",
    "sheepfs.listing": "sheepfs.cluster.listing",
    "sheepfs.listing:Listing": "sheepfs.cluster.listing:NameCache",
    "sheepfs.listing:Named": "sheepfs.cluster.listing:ListedFile",
    "sheepfs.logs": "sheepfs.monitoring.logs",
    "sheepfs.mount_metrics": "sheepfs.cluster.mount_metrics",
    "sheepfs.names:DEFAULT_COPIES": "sheepfs.core.names",
    "sheepfs.pipeline": "sheepfs.runtime.tasks",
}
"""The old paths of modules that no longer exist, in the form that `sheepfs.aliases` explains."""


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
    def find_spec(name: str, path: object, _target: object = None) -> object:
        if not name.startswith(f"{__name__}."):
            return None
        return import_module("sheepfs.aliases").Finder(_MOVED).find_spec(name, path)


sys.meta_path.append(_OldPaths)

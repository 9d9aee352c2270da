"""The commands of `sheepctl vdi` that move data: import, export, backup, restore, diff."""

from __future__ import annotations

import json
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from typing import Any, TypeAlias

from sheepctl.commandline.vdi_transfer import given_copies
from sheepctl.output import print_json, print_table
from sheepfs.admin.base.session import open_cluster
from sheepfs.admin.base.text import printable
from sheepfs.admin.transfer import images
from sheepfs.admin.transfer.access import Access
from sheepfs.admin.transfer.backup import BackedUp, Restored, backup, restore
from sheepfs.admin.transfer.files import STREAM
from sheepfs.admin.transfer.images import Differences, Exported, Imported
from sheepfs.runtime.service import share_one_heap
from sheepfs.runtime.units import format_size

Outcome: TypeAlias = Imported | Exported | BackedUp | Restored | Differences


async def vdi_import(arguments: Namespace) -> int:
    how: dict[str, Any] = {
        "copies": given_copies(arguments.copies),
        "device_class": getattr(arguments, "device_class", None),
        "member": getattr(arguments, "member", None),
        "force": getattr(arguments, "force", False),
    }
    work = partial(images.import_image, image_format=arguments.format, **how)
    return await _run(arguments, work, arguments.file, arguments.name)


async def vdi_export(arguments: Namespace) -> int:
    work = partial(images.export_image, image_format=arguments.format, force=arguments.force)
    return await _run(arguments, work, arguments.name, arguments.file)


async def vdi_backup(arguments: Namespace) -> int:
    how = {"compress": arguments.compress, "force": arguments.force}
    data_only = getattr(arguments, "data_only", False)
    work = partial(backup, since=arguments.since, data_only=data_only, **how)
    return await _run(arguments, work, arguments.name, arguments.file)


async def vdi_restore(arguments: Namespace) -> int:
    work = partial(
        restore, copies=arguments.copies, device_class=getattr(arguments, "device_class", None)
    )
    return await _run(arguments, work, arguments.file, arguments.name)


async def vdi_diff(arguments: Namespace) -> int:
    return await _run(arguments, images.diff, arguments.older, arguments.newer)


async def _run(arguments: Namespace, work: Callable[..., Awaitable[Outcome]], *names: str) -> int:
    """Call `work` with the cluster and the VDI and file names; print the outcome."""
    share_one_heap()
    async with open_cluster(arguments) as cluster:
        access = Access(cluster, exact_names=getattr(arguments, "exact", False))
        outcome = await work(access, *names)
    return report(outcome, arguments.json)


def report(outcome: Outcome, as_json: bool) -> int:
    """Print an outcome, on standard error if the data went to standard output; returns 0."""
    is_stream = isinstance(outcome, Exported | BackedUp) and outcome.file == STREAM
    if as_json and is_stream:
        print(json.dumps(asdict(outcome)), file=sys.stderr)
    elif as_json:
        print_json(asdict(outcome))
    else:
        if isinstance(outcome, Differences) and outcome.changes:
            print_table(
                (">START", ">END", ">LENGTH", "IS NOW"),
                (
                    (c.start, c.end, format_size(c.end - c.start), "data" if c.is_data else "zeros")
                    for c in outcome.changes
                ),
            )
        print(printable(str(outcome)), file=sys.stderr if is_stream else sys.stdout)
    return 0

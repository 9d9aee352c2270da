"""What an adoption has found, and what is left to decide, in words."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import some_of
from sheepfs.admin.repair.adoption import Adoption, adopt
from sheepfs.admin.repair.doubts import DoubtfulDisk
from sheepfs.core.doubt import ADOPT, keep_command, swap_command
from sheepfs.core.errors import SheepError
from sheepfs.core.quoting import command
from sheepfs.core.restore import RELEASE
from sheepfs.runtime.units import format_size


def describe_adoption(
    done: Adoption, *, dry_run: bool = False, force: bool = False
) -> Iterator[str]:
    """Yield what was found, and what is left to do."""
    yield from describe_findings(done)
    yield from describe_doubts(done.doubtful)
    if dry_run:
        yield "This was a dry run: nothing was changed."
        return
    if done.problems and not force:
        yield f"Start no VM yet. Mend what is NOT DONE, and run again: {ADOPT}"
        yield "If it cannot be mended, add --force, so that the other disks can go on."
        return
    if done.problems:
        yield "Rescue what is NOT DONE before you decide about its disks, or release."
    if done.absent_nodes:
        nodes = ", ".join(map(str, done.absent_nodes))
        yield f"These nodes are down: {nodes}. If they have newer data, disks show former contents."
        yield f"Bring them back before any VM writes, and run again: {ADOPT}"
        yield f"If one is lost for good: sheepctl node remove {done.absent_nodes[0]}"
    elif done.doubtful:
        yield f"VMs may run, except on: {some_of([disk.name for disk in done.doubtful])}"
        yield f"After the last decision, run: {RELEASE}"
    else:
        yield f"No disk is doubtful. Start the VMs, check their data, and run: {RELEASE}"


def describe_doubts(disks: Sequence[DoubtfulDisk], *, is_held: bool = True) -> Iterator[str]:
    """Yield each open doubt with the commands that decide it. A swap needs the restore's hold."""
    for disk in disks:
        yield f"{disk.name} is DOUBTFUL: {disk.reason}"
        if len(disk.candidates) > 1:
            yield "  Its candidates are listed from the youngest to the oldest."
        for found in disk.candidates:
            remedy = swap_command(disk.name, found) if is_held else "use that instead"
            yield f"  If {found} has its newest data: {remedy}"
        yield f"  If it is right as it is, or you will restore a backup: {keep_command(disk.name)}"
        yield f"  If it is no longer needed: {command('sheepctl vdi delete', disk.name)}"
    if disks:
        yield "A doubtful disk takes no writes, and its backups are neither made nor pruned."
        yield "To decide, read it and its candidates in the mount."
        yield "If none fits, try the other disks and snapshots with `found-` in their names."


def describe_findings(done: Adoption) -> Iterator[str]:
    """Yield what one run has found."""
    yield from (f"{name}: gets the data that was written later" for name in done.extended)
    for name in done.half_moved:
        yield f"{name}: its change of class or copies was interrupted, so repeat that"
    yield from (
        f"{name}: a later snapshot, or an unused clone or rollback" for name in done.snapshots
    )
    yield from (f"{name}: UNREADABLE, since it was deleted or moved later" for name in done.gone)
    for disk in done.disks:
        yield f"{disk.name}: a later disk, of at least {format_size(disk.size)}"
        if disk.successors:
            yield f"  If it was rolled back or moved, it went on as: {some_of(disk.successors)}"
    if any(not disk.origins for disk in done.disks):
        yield "The drives store no names. A disk that was deleted and made again under its name"
        yield f"  shows its former contents, until you run: {swap_command('DISK', 'FOUND')}"
    if done.trashed:
        yield f"These disks are in the trash, even if they left it later: {some_of(done.trashed)}"
    yield from (f"NOT DONE: {problem}" for problem in done.problems)


async def at_stake(client: Client) -> list[str]:
    """Say what a release would give up, or why that is not known."""
    try:
        found = await adopt(client, dry_run=True)
    except SheepError as error:
        return [f"It is not known which data has no name: {error}"]
    unnamed = [*(disk.name for disk in found.disks), *found.snapshots]
    lists = {
        "Later data is not adopted for": [*found.extended, *found.half_moved],
        "These disks may show former contents": [disk.name for disk in found.doubtful],
        "Not adopted, or deleted since": unnamed,
        "Unreadable, since they were deleted or moved later": found.gone,
        "These disks will expire in the trash": found.trashed,
    }
    return [f"{what}: {some_of(names)}" for what, names in lists.items() if names] + found.problems

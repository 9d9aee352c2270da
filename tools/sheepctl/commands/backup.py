"""The commands of `sheepctl backup`."""

from __future__ import annotations

import gc
from argparse import Namespace
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from functools import partial
from typing import Any, TypeVar

from sheepctl.commandline.backup import KEEP_RULES
from sheepctl.commands.backup_mount import mount_and_wait
from sheepctl.commands.backup_target import s3_access
from sheepctl.interrupts import interruptible
from sheepctl.output import answer, complain, print_json, print_list
from sheepfs.admin.backup.schedules import manual, offsite
from sheepfs.admin.backup.targets import (
    catalogue,
    choosing,
    last_points,
    points,
    pruning,
    restored_images,
    restoring,
    sending,
    sides,
    targets,
    verifying,
)
from sheepfs.admin.backup.targets.obstacles import how_to_name
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.store import DamagedError, S3Access
from sheepfs.admin.backup.targets.target_clock import ClockError
from sheepfs.admin.backup.vms import single_disks
from sheepfs.admin.base import clocks
from sheepfs.admin.base.client import Client, open_client
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.admin.base.text import command, moment, printable
from sheepfs.admin.disks import snapshots
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import SheepError, UsageError, VdiExistsError, VdiNotFoundError
from sheepfs.runtime import poller
from sheepfs.runtime.feedback import note
from sheepfs.runtime.garbage import start_collecting_garbage
from sheepfs.runtime.service import keep_freed_memory, share_one_heap
from sheepfs.runtime.units import format_size, parse_since

_Item = TypeVar("_Item")
_SIDE_MARKS = {sides.GIVEN_UP: "given up", sides.UNDECIDED: "undecided"}


@asynccontextmanager
async def opened_target(
    arguments: Namespace, client: Client | None = None
) -> AsyncIterator[Repository]:
    """Open the target. Only one that is given by its name needs a cluster."""
    share_one_heap()
    access = s3_access(arguments)
    when = getattr(arguments, "as_of", None)
    as_of = None if when is None else parse_since(when, "--as-of")
    async with AsyncExitStack() as stack:
        if targets.is_url(arguments.target):
            if not arguments.key_file:
                raise UsageError("a target that is given by its location needs --key-file")
            key = await targets.read_key(arguments.key_file)
            opening = targets.opened_at(arguments.target, key, access, as_of=as_of)
        else:
            if arguments.key_file or access != S3Access():
                raise UsageError(
                    f"{arguments.target} is a name, with its own key and credentials. To use"
                    f" others, give a location, like ./{arguments.target} or s3://BUCKET/PREFIX"
                )
            client = client or await stack.enter_async_context(open_client(arguments))
            opening = targets.opened(client, arguments.target, as_of=as_of)
        repository = await stack.enter_async_context(opening)
        if client and targets.is_url(arguments.target):
            await sides.learn(client, repository)
        yield repository


async def _each(
    arguments: Namespace,
    items: Mapping[str, _Item],
    work: Callable[[_Item], Awaitable[tuple[str, dict[str, Any]]]],
    finish: Callable[[], Awaitable[None]] | None = None,
    failures: Mapping[str, SheepError] = {},
) -> int:
    """Do `work` for named items and print each outcome. One of several may fail by itself.

    Args:
        failures: known beforehand. They are reported last, where nobody misses them.
    """
    done, failed = [], []

    def report(name: str, error: SheepError) -> None:
        complain(f"{name}: {error}")
        failed.append({"name": name, "code": error.code, "message": str(error)})

    for name, item in items.items():
        try:
            line, facts = await work(item)
        except SheepError as error:
            if len(items) == 1 and not failures:
                raise
            report(name, error)
            gc.collect()  # Earlier errors hold their packs in cycles.
            continue
        done.append(facts)
        if not arguments.json:
            print(printable(line), flush=True)
    try:
        if finish:
            await finish()
    except SheepError as error:
        report(offsite.target_step(arguments.target), error)
    for name, failure in failures.items():
        report(name, failure)
    if arguments.json:
        print_json({"done": done, "failed": failed})
    return 1 if failed or any(facts.get("damaged") for facts in done) else 0


def tune_malloc() -> None:
    """Before etcd is opened: its threads would get heaps of their own, which later ones inherit."""
    share_one_heap()
    keep_freed_memory()


def _facts(point: Point) -> dict[str, Any]:
    wanted = ("id", "name", "tag", "created", "size", "copies", "stored", "schedule", "cluster")
    facts = {name: getattr(point, name) for name in wanted} | {"digest": point.digest or None}
    facts["vm"] = (point.vm_set and point.vm_set.vm) or None
    facts["set"] = point.vm_set and point.vm_set.id
    return facts | asdict(point.settings)


def _check_names_or_all(arguments: Namespace) -> None:
    if bool(arguments.names) == arguments.all:
        raise UsageError("name the disks, or give --all")


async def _disks(repository: Repository, texts: Sequence[str]) -> list[str]:
    """Return the exact names in a target for names as people type them."""
    known = await repository.points() if texts else []
    return [points.disk_name(known, text) for text in texts]


async def backup_run(arguments: Namespace) -> int:
    _check_names_or_all(arguments)
    tune_malloc()
    async with open_client(arguments) as client, client.connected() as client:
        found = [await snapshots.resolve_either(client, text) for text in arguments.names]
        if arguments.all:
            found += await manual.all_disks(client)
        disks = [each.vdi_id if isinstance(each, SnapshotInfo) else each.id for each in found]
        opening = opened_target(arguments, client)
        async with (
            sending.opened_for(client, arguments.target, disks, opening) as repository,
            manual.prepared(client, repository, found, full=arguments.full) as run,
        ):
            repository.shares_listing = True

            async def work(item: int) -> tuple[str, dict[str, Any]]:
                done = await run.back_up(item)
                more = {"is_new": done.is_new, "since": done.since, "data": done.data}
                return str(done), _facts(done.point) | more

            finish = partial(offsite.finish_run, client, repository)
            return await _each(arguments, run.items, work, finish)


async def backup_list(arguments: Namespace) -> int:
    async with opened_target(arguments) as repository:
        known = await repository.points()
        obstacles = await catalogue.obstacles_beside(repository, known)
    names = [points.disk_name(known, text) for text in arguments.names]
    times, verdict = points.listed_times(known), obstacles.verdict
    shown = [point for point in known if not names or point.name in names]
    marks = {point.id: _SIDE_MARKS.get(verdict.objection(point)) for point in shown}
    for warning in verdict.warnings(shown):
        note(warning)
    for each in obstacles.unreadable:
        if each.id not in repository.unreadable:  # The others have had their note.
            note(str(each))
    more = ("SIDE",) if any(marks.values()) else ()
    return print_list(
        arguments,
        [_facts(point) | {"side": marks[point.id]} for point in shown],
        "id" if arguments.ids else None,
        f"No backups yet. Make one: {command('sheepctl backup run', arguments.target)} VDI",
        ("POINT", "DISK", "SNAPSHOT", "TAKEN", ">SIZE", ">ADDED", "SCHEDULE", *more),
        lambda point: (
            *(point["id"], point["name"], point["tag"], times[point["id"]]),
            *(format_size(point["size"]), format_size(point["stored"]), point["schedule"] or "-"),
            *([point["side"] or "-"] if more else []),
        ),
    )


async def backup_restore(arguments: Namespace) -> int:
    _check_restore(arguments)
    tune_malloc()
    async with AsyncExitStack() as stack:
        client = None
        if not arguments.file:
            client = await stack.enter_async_context(open_client(arguments))
            client = await stack.enter_async_context(client.connected())
        repository = await stack.enter_async_context(opened_target(arguments, client))
        repository.shares_listing = True
        chosen, broken = await _choose(arguments, repository)
        if client and (arguments.update or arguments.overwrite):
            chosen, refused = await _spare_overlays(arguments, client, repository, chosen)
            broken |= refused

        async def work(point: Point) -> tuple[str, dict[str, Any]]:
            try:
                done = await _restore(arguments, client, repository, point)
            except DamagedError as error:
                advice = "--skip-damaged restores the rest, to a new disk or a file"
                raise DamagedError(f"{error}. {advice}") from error
            for start, end in () if arguments.json else done.damaged:
                complain(f"{done.name}: damaged: {end - start} bytes at offset {start}")
            damaged = [{"offset": start, "length": end - start} for start, end in done.damaged]
            facts = {"name": done.name, "data": done.data, "is_current": done.is_current}
            return str(done), facts | {"point": _facts(point), "damaged": damaged}

        return await _each(
            arguments, {str(point): point for point in chosen}, work, failures=broken
        )


async def _choose(
    arguments: Namespace, repository: Repository
) -> tuple[list[Point], dict[str, SheepError]]:
    """Return the points to restore, and the VMs and disks that are not whole or get none."""
    if arguments.all:
        mixed = getattr(arguments, "mixed", False)
        choice = await choosing.read(repository, arguments.at or "", mixed=mixed)
        skip_deleted = getattr(arguments, "skip_deleted", False)
        chosen = choice.points(skip_deleted)
        if choice.passed_over:
            note("--mixed takes each disk's newest point instead")
        failures: dict[str, SheepError] = {
            f"VM {vm}": VdiNotFoundError(why) for vm, why in choice.broken.items()
        }
        for what, obstacle in choice.refusals(skip_deleted).items():
            failures[what] = obstacle.error(how_to_name(repository.name))
        return chosen, failures
    chosen, refused = await choosing.choose_named(repository, arguments.names, arguments.at or "")
    if refused and len(arguments.names) == 1:
        raise refused[arguments.names[0]]
    return chosen, refused


async def _spare_overlays(
    arguments: Namespace, client: Client, repository: Repository, chosen: list[Point]
) -> tuple[list[Point], dict[str, SheepError]]:
    """Return the points that may replace their disks, and why the others may not."""
    names = [await _name_for(arguments, client, repository, point) for point in chosen]
    points = dict(zip(names, chosen, strict=True))
    refused = await single_disks.check_overlays(client, repository, points, force=arguments.force)
    if refused and len(chosen) == 1:
        raise refused[names[0]]
    allowed = [point for point, name in zip(chosen, names, strict=True) if name not in refused]
    return allowed, refused


async def _name_for(
    arguments: Namespace, client: Client, repository: Repository, point: Point
) -> str:
    if not arguments.name:
        return point.name
    return await restored_images.name_for(client, repository, point, arguments.name)


def _check_restore(arguments: Namespace) -> None:
    _check_names_or_all(arguments)
    changes = arguments.update or arguments.overwrite
    if (arguments.name or arguments.file) and len(arguments.names) != 1:
        raise UsageError("--name and --file are for one disk")
    if arguments.file and (changes or arguments.name or arguments.copies is not None):
        raise UsageError("--file makes no disk: leave out --name, --copies, --update, --overwrite")
    if (changes or arguments.file) and getattr(arguments, "device_class", None):
        raise UsageError("--class is for new disks")
    if changes and arguments.copies is not None:
        raise UsageError("--copies is for new disks")
    if changes and getattr(arguments, "skip_damaged", False):
        raise UsageError("--skip-damaged replaces no disk: give --name or --file")
    if getattr(arguments, "skip_deleted", False) and (arguments.at or not arguments.all):
        raise UsageError("--skip-deleted needs --all, and does not work with --at")


async def _restore(
    arguments: Namespace, client: Client | None, repository: Repository, point: Point
) -> restoring.Restored:
    skip = getattr(arguments, "skip_damaged", False)
    if client is None:
        await restored_images.check_file(repository, point, arguments.file, arguments.force)
        return await restoring.to_file(
            repository, point, arguments.file, arguments.force, skip_damaged=skip
        )
    name = await _name_for(arguments, client, repository, point)
    if arguments.update or arguments.overwrite:
        return await restoring.update(
            client, repository, point, name, overwrite=arguments.overwrite
        )
    try:
        return await restoring.restore(
            client, repository, point, name, copies=arguments.copies, skip_damaged=skip,
            device_class=getattr(arguments, "device_class", None),
        )  # fmt: skip
    except VdiExistsError as error:
        raise VdiExistsError(f"{error}: give --name, --update or --overwrite") from error


def backup_mount(arguments: Namespace) -> int:
    # With a poller, a seek in a hole costs no turn of trio.
    return poller.run(interruptible, lambda: _mount(arguments))


async def _mount(arguments: Namespace) -> int:
    tune_malloc()
    start_collecting_garbage()
    async with AsyncExitStack() as stack:
        if targets.is_url(arguments.target) or arguments.key_file:
            repository = await stack.enter_async_context(opened_target(arguments))
        else:
            # Only the target stays open: the mount must outlive the cluster.
            async with open_client(arguments) as client:
                repository = await stack.enter_async_context(opened_target(arguments, client))
        await mount_and_wait(arguments, repository)
    return 0


async def _review(arguments: Namespace, repository: Repository, damaged: Sequence[str]) -> None:
    """Let the ages of backups follow what a named target has lost; this changes no exit code."""
    if targets.is_url(arguments.target) or getattr(arguments, "as_of", None) is not None:
        return
    try:
        async with open_client(arguments) as client:
            await last_points.review(client, repository, damaged)
    except SheepError as error:
        complain(f"the ages of the backups were not updated: {error}")


async def backup_verify(arguments: Namespace) -> int:
    async with opened_target(arguments) as repository:
        found = await verifying.verify(repository, await _disks(repository, arguments.names))
        await _review(arguments, repository, [each.id for each in found.damaged])
    damaged = [
        {**(_facts(each.point) if each.point else {"id": each.id}), "problems": each.problems}
        for each in found.damaged
    ]
    lines = [
        f"{each.id} ({each.point or 'unknown disk'}) cannot be restored: {each.problems[0]}"
        + (f", and {len(each.problems) - 1} more" if each.problems[1:] else "")
        for each in found.damaged
    ]
    intact = found.points - len(damaged)
    lines.append(f"{intact} of {found.points} points are intact; read {format_size(found.read)}")
    if damaged:
        remedy = command("sheepctl backup forget", repository.name, *(d.id for d in found.damaged))
        if found.is_recorded:
            lines.append(
                "The next backup of each disk sends the damaged data again, if the disk still has"
                " it"
            )
            lines.append(f"Restore these points with --skip-damaged, or give them up: {remedy}")
        else:
            lines.append(f"Keep later backups from building on the damage: {remedy}")
    answer(arguments, {"points": found.points, "read": found.read, "damaged": damaged}, *lines)
    return 1 if damaged else 0


async def backup_prune(arguments: Namespace) -> int:
    keep = Keep(*(getattr(arguments, f"keep_{rule}") for rule in KEEP_RULES))
    deleted_days = getattr(arguments, "keep_deleted", None)
    spared = {}
    if not targets.is_url(arguments.target):
        async with open_client(arguments) as client:
            spared = await pruning.disks_to_spare(client)
            if wrong := await clocks.disagreement(client):
                raise ClockError(f"nothing was pruned, because {wrong}")
    async with opened_target(arguments) as repository:
        with repository.caching_manifests():
            done = await pruning.prune(
                repository,
                keep,
                schedule=arguments.schedule,
                names=await _disks(repository, arguments.names),
                abandoned_after_s=arguments.abandoned_after,
                dry_run=arguments.dry_run,
                within_s=arguments.keep_within * 86400,
                deleted_s=None if deleted_days is None else deleted_days * 86400,
                spared=spared,
            )
    verb = "Would forget" if arguments.dry_run else "Forgot"
    lines = [f"{verb} {point.id} ({point}, {moment(point.created)})" for point in done.forgotten]
    lines += [f"Skipped {name}, which is doubtful. To decide: {ADOPT}" for name in spared.values()]
    if not arguments.dry_run:
        lines.append(f"Freed {format_size(done.freed)} in {done.objects} objects")
    if done.retained:
        lines.append(
            f"The bucket keeps {format_size(done.retained)} in old versions, until a lifecycle"
            " rule removes them"
        )
    if done.locked_until:
        lines.append(f"All that the points need is locked until {moment(done.locked_until)}")
    facts = {name: getattr(done, name) for name in ("objects", "freed", "retained", "locked_until")}
    content = {"forgotten": [_facts(point) for point in done.forgotten], **facts}
    if spared:
        content["doubtful"] = list(spared.values())
    answer(arguments, content, *(lines or ["Nothing to forget"]))
    if arguments.require_lock and not (done.locked_until or arguments.dry_run):
        complain(
            "the points are not locked: that needs a bucket with Object Lock and a default"
            " retention, and the rights that docs/guide/ransomware.md lists"
        )
        return 1
    return 0


async def backup_forget(arguments: Namespace) -> int:
    async with opened_target(arguments) as repository:
        await pruning.forget(repository, arguments.ids)
        await _review(arguments, repository, ())
    lines = [f"Forgot {backup}" for backup in arguments.ids]
    return answer(arguments, {"forgotten": arguments.ids}, *lines)

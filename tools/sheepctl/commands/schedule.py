"""The commands of `sheepctl schedule`."""

from __future__ import annotations

import logging
import signal
import time
from argparse import Namespace
from dataclasses import asdict
from typing import Any

import trio

from sheepctl.commandline.schedule import KEEP
from sheepctl.output import answer, complain, print_list, say
from sheepfs.admin.backup.schedules import manage, running, status
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.connection import connect_async
from sheepfs.admin.base.text import moment
from sheepfs.admin.hypervisor import guests
from sheepfs.admin.services.scheduler import Scheduler
from sheepfs.monitoring.exporter import Exporter
from sheepfs.monitoring.logs import log_to_stderr
from sheepfs.runtime.feedback import SHOW_NOTE, SHOW_PROGRESS
from sheepfs.runtime.garbage import start_collecting_garbage
from sheepfs.runtime.service import notify, share_one_heap
from sheepfs.runtime.units import format_duration, parse_duration


async def schedule_add(arguments: Namespace) -> int:
    every, max_lag = arguments.every, arguments.max_lag
    schedule = manage.define(
        arguments.patterns,
        every_s=None if every is None else parse_duration(every, "--every"),
        at=",".join(arguments.at or ()),
        days=",".join(arguments.on or ()),
        time_zone=arguments.time_zone,
        freeze=arguments.freeze,
        keep=Keep(**{rule: getattr(arguments, f"keep_{rule}") for rule in KEEP}),
        backup=arguments.backup,
        standby=arguments.standby,
        max_lag_s=None if max_lag is None else parse_duration(max_lag, "--max-lag"),
        verify_every_s=getattr(arguments, "verify_every", None),
        keep_snapshots=getattr(arguments, "keep_snapshots", None),
    )
    async with open_client(arguments) as client:
        added = await manage.add(client, arguments.name, schedule, replace_ok=arguments.replace)
    facts = added.content(time.time())
    return answer(arguments, facts, f"{added.name} runs {_when(facts)}; next: {_next(facts)}")


async def schedule_list(arguments: Namespace) -> int:
    now = time.time()
    async with open_client(arguments) as client:
        facts = [each.content(now) for each in await status.list_all(client)]
        problems = await status.problems(client, now)
    for each in facts:
        own = (f"schedule:{each['name']}:", "schedules:")
        each["problems"] = [one.content() for one in problems if one.key.startswith(own)]
    print_list(
        arguments,
        facts,
        "name" if arguments.names else None,
        "There are no schedules: sheepctl schedule add makes one",
        ("NAME", "VDIS", "WHEN", "DOES", "KEEPS", "NEXT RUN", "LAST RUN", ">LAG"),
        lambda each: (
            *(each["name"], " ".join(each["patterns"]), _when(each), _does(each)),
            _keeps(each),
            *(_next(each), _last(each)),
            "-" if each["lag_s"] is None else format_duration(each["lag_s"]),
        ),
    )
    if not (arguments.names or arguments.json):
        for each in facts:
            if each["last_run"] and each["last_run"]["note"]:
                say(f"{each['name']}: {each['last_run']['note']}")
        for problem in problems:
            say(f"{problem.text} ({problem.remedy})")
    return 0


def _when(facts: dict[str, Any]) -> str:
    if facts["every_s"]:
        return f"every {format_duration(facts['every_s'])}"
    return f"{','.join(facts['days']) or 'daily'} at {','.join(facts['at'])} {facts['time_zone']}"


def _keeps(facts: dict[str, Any]) -> str:
    if facts["standby"]:
        return "-"
    local = f" (snapshots: {facts['keep_snapshots']})" if facts["keep_snapshots"] else ""
    return f"{Keep(**facts['keep'])}{local}"


def _does(facts: dict[str, Any]) -> str:
    if facts["standby"]:
        return f"standby of {facts['standby']}"
    what = f"backup to {facts['backup']}" if facts["backup"] else "snapshot"
    return f"freeze, {what}" if facts["freeze"] else what


def _next(facts: dict[str, Any]) -> str:
    if facts["state"] == "running":
        return f"running on {facts['host']}"
    if facts["state"] != "active":
        return str(facts["state"])
    if facts["next_run"] is None:
        return "unknown"
    return "due" if facts["next_run"] <= time.time() else moment(facts["next_run"])


def _last(facts: dict[str, Any]) -> str:
    last = facts["last_run"]
    return f"{moment(last['ended'])} {last['outcome']}" if last else "never"


async def schedule_run(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        run = await running.run_now(client, arguments.name)
        schedule = (await manage.get(client, arguments.name)).schedule
    for what, why in run.warnings.items():
        say(f"{what}: {why}")
    ended = status.Status(arguments.name, schedule, run)
    for gap in status.gaps_of(ended):
        say(f"{gap.text} ({gap.remedy})")
    if run.note:
        say(run.note)
    for what, why in run.errors.items():
        complain(f"{what}: {why}")
    facts = ended.content(time.time())
    disks = f"{run.disks} disk{'' if run.disks == 1 else 's'}"
    done = f"{disks} up to date" if schedule.standby else f"snapshot {run.tag} of {disks}"
    if schedule.backup and not run.errors:
        done += f", backed up to {schedule.backup}"
    answer(arguments, facts, f"{arguments.name}{' failed' if run.errors else ''}: {done}")
    return 1 if run.errors else 0


async def schedule_pause(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        paused = await manage.pause(client, arguments.name)
    rest = f"; its run on {paused.running_on} goes on" if paused.running_on else ""
    return answer(arguments, paused.content(time.time()), f"{paused.name} is paused{rest}")


async def schedule_resume(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        facts = (await manage.resume(client, arguments.name)).content(time.time())
    return answer(arguments, facts, f"{arguments.name} is active; next run: {_next(facts)}")


async def schedule_remove(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        await manage.remove(client, arguments.name)
    line = f"{arguments.name} is removed; its snapshots and backups stay"
    return answer(arguments, {"removed": arguments.name}, line)


async def schedule_release(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        names = await manage.release(client, arguments.patterns)
    lines = [f"no more backups of {name} are expected" for name in names]
    return answer(arguments, {"released": names}, *lines)


async def schedule_promote(arguments: Namespace) -> int:
    name = arguments.name
    async with open_client(arguments) as client:
        done = await manage.promote(client, name)
    if done.target_error:
        say(f"newer backups may exist, but the target cannot be read: {done.target_error}")
    for disk, why in done.behind.items():
        complain(f"{disk} lacks all or part of its newest backup: {why}")
    for disk, why in done.errors.items():
        complain(f"{disk} has an unfinished update: {why}")
    for vm in done.vms:
        for gap in vm.gaps:
            say(f"warning: VM {vm.name}: {gap}")
    facts = {
        "name": name,
        "vms": [asdict(vm) for vm in done.vms],
        "disks": [{"name": disk, "tag": tag} for disk, tag in done.disks.items()],
        "behind": done.behind,
        "errors": done.errors,
        "target_error": done.target_error or None,
    }
    lines = [f"{disk}: {tag or 'no backup was applied'}" for disk, tag in done.disks.items()]
    if commands := [vm.define_command for vm in done.vms if vm.define_command]:
        lines.append("Before you start these VMs, define each on the host that is to run it:")
        lines += [f"  {each}" for each in commands]
    if done.errors:
        lines.append(
            f"{name} is promoted, but only the disks above are ready: repeat for the others"
        )
    elif done.behind:
        lines.append(
            f"{name} is promoted: check the disks that lack a backup, then start the guests"
        )
    else:
        lines.append(f"{name} is promoted: start the guests")
    answer(arguments, facts, *lines)
    return 1 if done.errors or done.behind else 0


async def schedule_serve(arguments: Namespace) -> int:
    share_one_heap()
    start_collecting_garbage()
    log_to_stderr("json" if arguments.json else "text", "info")
    SHOW_NOTE.set(logging.getLogger("sheepfs.api").info)
    SHOW_PROGRESS.set(None)
    hypervisor = guests.Hypervisor(
        arguments.libvirt or guests.LIBVIRT, arguments.agents or guests.AGENTS
    )
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async with (
            connect_async(arguments.etcd, arguments.cluster, identity=arguments.identity) as client,
            trio.open_nursery() as nursery,
        ):
            scheduler = Scheduler(client, hypervisor)
            if arguments.metrics:
                await nursery.start(Exporter(scheduler.metrics).run, arguments.metrics)
            nursery.start_soon(scheduler.run)
            notify("READY=1")
            await anext(signals)
            notify("STOPPING=1")
            nursery.cancel_scope.cancel()
    return 0

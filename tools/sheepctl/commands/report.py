"""The command `sheepctl report`: one file for whoever is to find a fault."""

from __future__ import annotations

import math
import os
from argparse import Namespace
from functools import partial

from sheepctl.output import answer, say
from sheepctl.terminal import machine_of
from sheepfs.admin.base.session import Address
from sheepfs.admin.health.report.cluster_parts import add_cluster
from sheepfs.admin.health.report.document import UNSEARCHED, BugReport
from sheepfs.admin.transfer.files import STREAM, check_target, file_errors, write_file
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.service import find_cluster, find_identity
from sheepfs.runtime.units import format_size, parse_since
from sheephost.machine.machine import Machine
from sheephost.restore.etcd_states import explain_outage
from sheephost.system.host_report import add_host

CLUSTER = "the cluster"
MOST_LINES = 1_000_000


async def report(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    since = parse_since(arguments.since, "--since")
    found = BugReport()
    path = arguments.file or found.file_name
    _check(arguments, path)
    await _add_cluster(machine, found, arguments, since)
    await add_host(found, since, arguments.lines, arguments.log)
    for title, why in found.missing.items():
        say(f"the report lacks {title}: {why}")
    if not machine.is_root():
        say("the logs may be incomplete: run this as root")
    if not found.knows_stored_secrets:
        say(UNSEARCHED)
    text = found.text()
    if path == STREAM:
        with file_errors("standard output"):
            print(text, end="", flush=True)
        return 0
    data = text.encode()
    try:
        await write_file(path, data)
    except SheepError as error:
        error.add_note("name a file elsewhere, or - for standard output")
        raise
    return answer(
        arguments,
        {"file": path, "size": len(data), "parts": found.titles, "missing": found.missing},
        f"wrote {path} ({format_size(len(data))})",
        "It names your hosts, disks and users, so read it before you send it.",
    )


def _check(arguments: Namespace, path: str) -> None:
    if not 1 <= arguments.lines <= MOST_LINES:
        raise UsageError(f"--lines {arguments.lines}: use 1 to {MOST_LINES}")
    for log in arguments.log:
        if not os.path.isfile(log):
            raise UsageError(f"--log {log}: there is no such file")
    if path != STREAM:
        check_target(path, arguments.force)
    elif arguments.json:
        raise UsageError("the report and --json cannot share standard output: name a file")


async def _add_cluster(
    machine: Machine, found: BugReport, arguments: Namespace, since: float
) -> None:
    """Add what the cluster says. Broken settings or certificates are a result, not an error."""
    where = None
    with found.attempt(CLUSTER) as limit:
        where = Address(*find_cluster(arguments.etcd, arguments.cluster))
        if identity := find_identity(arguments.identity):
            machine.use_identity(identity)
        async with machine.open_client(where) as client:
            limit.deadline = math.inf  # From here on, each part has a limit of its own.
            await add_cluster(found, client, since)
    if where and CLUSTER in found.missing:
        await found.add("etcd", {"why etcd does not answer": partial(_outage, machine, where)})


async def _outage(machine: Machine, where: Address) -> str:
    if machine.identity is not None and machine.identity.me.is_over:
        return "This host's certificate has expired."
    return "\n".join(await explain_outage(machine, where))

"""The commands of `sheepctl cluster`; `cluster recover` is in cluster_recover.py."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import trio

from sheepctl.findings import exit_code
from sheepctl.output import answer, confirm, print_facts, print_json, print_table, say
from sheepctl.status_text import print_status
from sheepctl.watch import watch
from sheepfs.admin.backup.schedules.status import Report, problems_in
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.session import Session, open_cluster, open_session
from sheepfs.admin.base.settings import ENCRYPTION, RECOVERY, SECURITY
from sheepfs.admin.base.text import printable
from sheepfs.admin.health.health import ClusterStatus, check_consistency, get_recovery, get_status
from sheepfs.admin.nodes.classes import ANY, get_hot_class, set_hot_class
from sheepfs.admin.nodes.default_copies import get_default_copies, set_default_copies
from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.admin.nodes.recovery import sentence
from sheepfs.admin.repair.cluster_check import CheckFindings
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import TerminalError, UnreachableError, UsageError
from sheepfs.core.geometry import describe_oid
from sheepfs.core.names import full_name
from sheepfs.core.node_status import Reports
from sheepfs.core.pools import copies_in
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime import units
from sheepfs.runtime.service import go_first_without_memory

SHOWN = 20
"""Objects of each kind that `cluster check` lists as text; JSON has all."""
WATCH_S = 2.0


# -- security ---------------------------------------------------------------------------------


async def cluster_security(arguments: Namespace) -> int:
    if arguments.require and arguments.open:
        raise UsageError("--require and --open: choose one")
    async with open_session(arguments) as session:
        statuses = await session.reports(await session.cluster_map())
        strangers = _without_certificate(statuses)
        if arguments.require and strangers and not arguments.force:
            raise TerminalError(
                "certificates are still optional, because these programs would be shut out:"
                f" {'; '.join(strangers)}. --force does it anyway"
            )
        if arguments.encrypt and not (await ENCRYPTION.get(session)).required:
            # Imported late: the cryptography library is slow to load.
            from sheephost.drives.drive_sealing import refuse_older_hosts

            await refuse_older_hosts(session)
        if arguments.limit_etcd:
            await _limit_etcd(session, statuses, is_forced=arguments.force)
        changes = {"required": arguments.require} if arguments.require or arguments.open else {}
        setting = await SECURITY.change(session, **changes)
        if arguments.encrypt:
            await _require_encryption(arguments, session)
        encrypts = (await ENCRYPTION.get(session)).required
    return answer(
        arguments,
        {
            "required": setting.required,
            "without_certificate": strangers,
            "etcd_limited": setting.etcd_users,
            "encrypts_drives": encrypts,
        },
        "certificates are required"
        if setting.required
        else "programs without a certificate may do everything: this network must be private",
        "etcd lets each certificate do what its role needs"
        if setting.etcd_users
        else "every client that etcd admits may do everything there",
        *(["new drives are encrypted; `sheepctl drive list` shows the others"] if encrypts else []),
        *(f"without a certificate: {stranger}" for stranger in strangers),
    )


async def _require_encryption(arguments: Namespace, session: Session) -> None:
    # Imported late: the cryptography library is slow to load.
    from sheepctl.terminal import machine_of
    from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, note_key, try_to_seal
    from sheephost.restore.sealing import SAVE_THE_KEY

    setting = await note_key(session, requires=True)
    await try_to_seal(machine_of(arguments), session)
    if setting.saved_key != setting.key:
        say(SAVE_THE_KEY)
        say(CONFIRM_THE_KEY)


async def _limit_etcd(session: Session, statuses: Reports, *, is_forced: bool) -> None:
    """Restrict etcd to known identities. Raises TerminalError: that would lock one out."""
    # Imported late: the cryptography library is slow to load.
    from sheepfs.metadata.identities import Identities
    from sheephost.system.enrollment import unregistered

    identities = Identities(session.store, session.keys)
    silent = [node for node, status in sorted(statuses.items()) if not status.answers]
    unknown = [f"node {node}, which does not answer" for node in silent]
    unknown += await unregistered(session, statuses)
    if unknown and not is_forced:
        raise TerminalError(
            "access to etcd is not limited, because these certificates are not in `sheepctl"
            f" identity list`: {', '.join(unknown)}. `sheepctl identity renew --force` there puts"
            " them in; --force shuts them out"
        )
    await identities.limit_etcd()


def _without_certificate(statuses: Reports) -> list[str]:
    """Describe the storage daemons and client hosts that have no certificate."""
    found = []
    clients: set[str] = set()
    for node, status in sorted(statuses.items()):
        if not status.answers:
            found.append(f"node {node}, which does not answer")
        elif not status.has_identity:
            found.append(f"node {node}")
        else:
            clients.update(status.strangers)
    return found + [f"a program on {host}" for host in sorted(clients)]


# -- status -----------------------------------------------------------------------------------


async def cluster_status(arguments: Namespace) -> int:
    async def look() -> tuple[ClusterStatus, Report]:
        found = await get_status(client)
        return found, Report(time.time(), found.backup_ages, problems_in(found.health.findings))

    def show(seen: tuple[ClusterStatus, Report]) -> int:
        found, backups = seen
        if arguments.json:
            print_json(
                {
                    "cluster": arguments.cluster,
                    "uuid": found.uuid,
                    "epoch": found.epoch,
                    **asdict(found.health),
                    "vdis": found.vdis,
                    "provisioned_bytes": found.provisioned_bytes,
                    "provisioned_raw_bytes": found.provisioned_raw_bytes,
                    "stored_bytes": found.stored_bytes,
                    "nodes": [asdict(node) for node in found.nodes],
                    "backups": backups.content(),
                },
                in_one_line=arguments.watch is not None,
            )
        else:
            print_status(arguments.cluster, found, backups)
        return exit_code(found.health)

    try:
        async with open_client(arguments) as client:
            return await watch(arguments.watch, look, show)
    except UnreachableError as error:
        # Imported late: a status of a working cluster starts faster.
        from sheepctl.terminal import machine_of
        from sheephost.restore.etcd_states import explain_outage

        for line in await explain_outage(machine_of(arguments), arguments):
            error.add_note(line)
        raise


# -- check ------------------------------------------------------------------------------------

_UNDOES = "All later writes to the objects that have a copy in quarantine are undone."
_EFFECTS = {
    "current": "The copies in quarantine are deleted for good.",
    "newest": "A disk that was written since the loss becomes a mixture of old and new data."
    " If you have restored it since, that is partly undone, so use --keep current instead.",
    "quarantined": _UNDOES,
    "overruled": _UNDOES,
}


async def cluster_check(arguments: Namespace) -> int:
    keep = getattr(arguments, "keep", None)
    sides = ("current", "newest", "quarantined", "overruled")
    if keep is not None and not (arguments.repair and keep in sides):
        raise UsageError(f"--keep goes with --repair, and is one of {', '.join(sides)}")
    if (disks := getattr(arguments, "disk", None) or []) and keep is None:
        raise UsageError("--disk goes with --repair and --keep")
    if disks and not arguments.yes:
        confirm(f"{', '.join(disks)}: {_EFFECTS[str(keep)]} Go on?", "nothing was changed")
    go_first_without_memory()  # It takes a kilobyte for each object.
    async with open_cluster(arguments) as cluster:
        report = await check_consistency(cluster, repair=arguments.repair, keep=keep, disks=disks)
    findings, restored = report.findings, report.restored
    is_unfinished = _is_unfinished(findings, keep, disks)
    if arguments.json:
        done = {"restored": [describe_oid(oid) for oid in restored]} if restored else {}
        left = {"left_alone": report.left_alone} if report.left_alone else {}
        hit = {"damaged": list(map(asdict, report.damaged))} if report.damaged else {}
        print_json({**_as_json(findings), **done, **left, **hit})
    else:
        if restored:
            print(f"{len(restored)} objects restored from quarantine")
        _print_findings(findings)
        if names := ", ".join(file.name for file in report.damaged):
            answer(arguments, None, f"DAMAGED: {names}; sheepctl cluster damage lists the ranges")
        for reason in report.left_alone:
            print(f"left alone: {reason}")
        # For the data of an accepted loss, a plain repair would restore only a part.
        is_restorable = findings.diverged or findings.quarantined.keys() - findings.given_up
        if is_restorable and not arguments.repair:
            print("sheepctl cluster check --repair restores from quarantine")
        elif findings.diverged:
            print(
                "The remaining diverged objects are in use, or were written on both sides. Close"
                " these disks and repeat; to choose a side, add --keep current or --keep"
                " quarantined"
            )
        if is_unfinished:
            print(
                "The objects that are still listed were not restored. Close these disks and"
                " repeat. The data of an accepted loss needs --disk for each disk that shares it."
                " Copies that an earlier release has listed as overruled need --keep"
                " overruled"
            )
        if findings.orphans and not arguments.repair:
            print("sheepctl cluster check --repair removes the data that no disk or snapshot uses")
    return 0 if findings.clean and not (report.damaged or is_unfinished) else 1


def _is_unfinished(findings: CheckFindings, keep: str | None, disks: Sequence[str]) -> bool:
    """Return whether copies are left that the command was asked to restore."""
    if keep in (None, "current"):
        return False
    left = findings.restorable if keep == "newest" else set(findings.overruled)
    if not disks:
        return bool(left)
    return any(left.intersection(findings.disks.get(full_name(disk), ())) for disk in disks)


def _print_offer(findings: CheckFindings) -> None:
    """Say what can be done with the copies that an accepted loss gave up."""
    disks = sorted(name for name, oids in findings.disks.items() if oids & findings.given_up)
    print(
        f"{len(findings.given_up)} of these copies hold flushed data that an accepted loss gave"
        f" up. Decide for each of these disks: {printable(', '.join(disks))}"
    )
    if findings.restorable:
        print(
            "To bring the data back, stop the disk's VM, export the disk, and run:\n"
            "  sheepctl cluster check --repair --keep newest --disk NAME\n" + _EFFECTS["newest"]
        )
    else:
        print("These objects have been written since, so --keep newest leaves them as they are.")
    print("--keep quarantined also undoes the later writes, and --keep current deletes the copies.")


def _print_findings(findings: CheckFindings) -> None:
    kept = findings.overruled.items()
    rows = [
        *_rows("in use, but no node has it", findings.dangling),
        *_rows("in quarantine on nodes", findings.quarantined),
        *_rows("diverged, kept in quarantine", findings.diverged),
        *_rows(
            "newer copy in quarantine", {o: w for o, w in kept if o not in findings.overwritten}
        ),
        *_rows("older copy in quarantine", {o: w for o, w in kept if o in findings.overwritten}),
        *_rows("missing on nodes", findings.missing),
        *_rows("unused, on nodes", findings.orphans),
        *_rows("on nodes that are not members", findings.misplaced),
    ]
    if rows:
        print_table(("WHAT", "OBJECT", "WHERE"), rows)
    if findings.given_up:
        _print_offer(findings)
    if findings.overruled.keys() - findings.given_up:
        print(
            f"{'The other' if findings.given_up else 'These'} newer copies"
            " are from nodes that were late after an outage, and probably hold"
            " writes that were never flushed. --repair --keep current deletes them. --repair --keep"
            " quarantined restores them, and undoes all later writes to these objects: use it only"
            " if a guest lacks data since that outage"
        )
    for node, problem in findings.unanswered.items():
        print(f"node {node} did not answer: {printable(problem)}")
    for problem in findings.shards:
        print(problem)
    verdict = "maps and objects agree" if findings.clean else "NOT PROVEN TO AGREE"
    print(
        f"{findings.objects} objects, {findings.replicas} copies,"
        f" {units.format_size(findings.own_bytes)} in all: {verdict}"
    )
    if findings.clean:
        print("This does not compare the data of the copies: `sheepctl vdi check VDI --deep` does.")


def _rows(what: str, found: Mapping[int, Sequence[object]]) -> list[tuple[str, str, str]]:
    rows = [
        (what, describe_oid(oid), ", ".join(map(str, where)))
        for oid, where in sorted(found.items())[:SHOWN]
    ]
    if len(found) > SHOWN:
        rows.append((what, f"and {len(found) - SHOWN} more", ""))
    return rows


def _as_json(findings: CheckFindings) -> dict[str, object]:
    def objects(found: Mapping[int, Sequence[object]]) -> dict[str, Sequence[object]]:
        return {describe_oid(oid): where for oid, where in sorted(found.items())}

    return {
        "clean": findings.clean,
        "objects": findings.objects,
        "replicas": findings.replicas,
        "bytes": findings.own_bytes,
        "dangling": objects(findings.dangling),
        "missing": objects(findings.missing),
        "orphans": objects(findings.orphans),
        "misplaced": objects(findings.misplaced),
        **({"diverged": objects(findings.diverged)} if findings.diverged else {}),
        **({"quarantined": objects(findings.quarantined)} if findings.quarantined else {}),
        **({"overruled": objects(findings.overruled)} if findings.overruled else {}),
        **(
            {"given_up": list(map(describe_oid, sorted(findings.given_up)))}
            if findings.given_up
            else {}
        ),
        **({"shards": findings.shards} if findings.shards else {}),
        "unanswered": findings.unanswered,
    }


# -- recovery ---------------------------------------------------------------------------------


async def cluster_recovery(arguments: Namespace) -> int:
    changes = _changes(arguments)
    async with open_session(arguments) as session:
        if changes:
            setting = await RECOVERY.change(session, **changes)
            if arguments.json:
                print_json(_limits(setting))
            else:
                _print_limits(setting)
            return 0
        while await _show_recovery(session, arguments.json) and arguments.watch:
            sys.stdout.flush()
            await trio.sleep(WATCH_S)
            if not arguments.json:
                print()
        if not arguments.json:
            _say_what_is_not_rebuilt(await session.cluster_map())
    return 0


def _say_what_is_not_rebuilt(cluster_map: ClusterMap) -> None:
    """Keep the end of a recovery from passing for a cluster that has all its copies."""
    count = sum(len(group.members) < copies_in(pool) for pool, _, group in groups_of(cluster_map))
    if count:
        say(f"{count} groups lack a copy that no node is making: see sheepctl cluster status")


def _changes(arguments: Namespace) -> dict[str, Any]:
    """Return the fields that the command line sets (UsageError)."""
    changes: dict[str, Any] = {}
    if arguments.pause and arguments.resume:
        raise UsageError("--pause and --resume: choose one")
    if arguments.pause or arguments.resume:
        changes["paused"] = bool(arguments.pause)
    if arguments.parallel is not None:
        changes["parallel"] = arguments.parallel
    if arguments.bandwidth is not None and units.is_unlimited(arguments.bandwidth):
        changes["bandwidth"] = 0
    elif arguments.bandwidth is not None:
        changes["bandwidth"] = units.parse_rate(arguments.bandwidth, "--bandwidth")
        if not changes["bandwidth"]:
            raise UsageError("--bandwidth 0: use --pause to stop, or 'unlimited'")
    if arguments.out_after is not None:
        changes["out_after_s"] = units.parse_duration(arguments.out_after, "--out-after")
    if (peer_wait := getattr(arguments, "peer_wait", None)) is not None:
        changes["peer_wait_s"] = units.parse_duration(peer_wait, "--peer-wait")
    RECOVERY.check(**changes)
    if changes and arguments.watch:
        raise UsageError("--watch only shows: set the limits first, then watch")
    return changes


async def _show_recovery(session: Session, as_json: bool) -> bool:
    """Print the progress; return whether recovery is still running."""
    found = await get_recovery(session)
    setting, nodes, whole = found.setting, found.nodes, found.whole
    if as_json:
        rows = [{**asdict(node), "left_s": node.left_s} for node in nodes]
        in_all = None if whole is None else asdict(whole)
        silent = {"unanswered": found.unanswered} if found.unanswered else {}
        print_json({"setting": _limits(setting), "recovery": in_all, "nodes": rows, **silent})
        return whole is not None
    for node_id in found.unanswered:
        print(f"node {node_id} does not answer: what it has left to copy is unknown")
    if whole is not None or not found.unanswered:
        print("nothing to recover" if whole is None else sentence(whole))
    _print_limits(setting)
    if whole is not None:
        print()
        print_table(
            ("NODE", ">OBJECTS LEFT", ">LEFT", ">COPIED", ">RATE", ">TIME LEFT", ""),
            (
                (
                    *(node.node, node.objects_left, units.format_size(node.bytes_left)),
                    units.format_size(node.bytes_done),
                    f"{units.format_size(node.bytes_per_s)}/s",
                    "-" if node.left_s is None else units.format_duration(node.left_s),
                    node.waits,
                )
                for node in nodes
                if node.groups_left
            ),
        )
    return whole is not None


def _limits(setting: RecoveryRecord) -> dict[str, Any]:
    """Return the setting as etcd has it: with the peer wait only if that was changed."""
    content = setting.content()
    if setting.peer_wait_s == RecoveryRecord().peer_wait_s:
        del content["peer_wait_s"]
    return content


def _print_limits(setting: RecoveryRecord) -> None:
    bandwidth = f"{units.format_size(setting.bandwidth)}/s" if setting.bandwidth else "unlimited"
    print_facts(
        (
            ("limits", f"{setting.parallel} objects at once, {bandwidth}, for each node"),
            ("paused", "yes: sheepctl cluster recovery --resume" if setting.paused else "no"),
            ("given up", f"a node that is down for {units.format_duration(setting.out_after_s)}"),
            ("peer wait", f"{units.format_duration(setting.peer_wait_s)}, after all were down"),
        )
    )


# -- hot-class --------------------------------------------------------------------------------


async def cluster_copies(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        if arguments.copies is None:
            copies = await get_default_copies(session)
        else:
            copies = await set_default_copies(session, arguments.copies)
    line = f"New disks get {copies} {'copy' if copies == 1 else 'copies'}"
    if arguments.copies is not None:
        line += f". Change existing ones with: sheepctl vdi copies VDI {copies}"
    return answer(arguments, {"copies": copies}, line)


async def cluster_hot_class(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        if arguments.device_class is None:
            found = await get_hot_class(session)
        else:
            found = await set_hot_class(session, arguments.device_class)
    lines = [f"the hot class is {found.device_class}"]
    if found.device_class == ANY:
        lines[0] += ": copies go to all nodes"
    elif found.nodes:
        lines[0] += f": copies go to node {', '.join(map(str, found.nodes))}"
    lines += [f"nodes of another class stand in: {problem}" for problem in found.problems]
    if found.groups_outside:
        lines.append(
            f"{found.groups_outside} groups have a copy on another class"
            + ("" if found.problems else ", and move: sheepctl cluster recovery")
        )
    return answer(arguments, asdict(found), *lines)

"""What a report says about the cluster."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from sheepfs.admin.backup.schedules import status as schedules
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.events import list_events
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import moment
from sheepfs.admin.disks.steps import all_vdis
from sheepfs.admin.health.alerts import status as alerts
from sheepfs.admin.health.health import get_health
from sheepfs.admin.health.history.history import get_ranking
from sheepfs.admin.health.history.traffic import get_history
from sheepfs.admin.health.report.document import BugReport, Source
from sheepfs.admin.health.report.redaction import secrets_in_url
from sheepfs.admin.nodes.drives import list_drives
from sheepfs.admin.nodes.hosts import all_hosts
from sheepfs.runtime.feedback import SHOW_PROGRESS

_PUBLIC_FIELDS = ("name", "url", "endpoint", "region")
"""Of the records among the secrets. A field that is added later counts as secret."""


async def add_cluster(report: BugReport, client: Client, since: float = 0.0) -> None:
    """Add the cluster's state, and its events and history from `since` (seconds since 1970) on."""
    session = client.session
    sources: dict[str, Source] = {
        "health": partial(get_health, session),
        "hosts": partial(all_hosts, session),
        "drives": partial(list_drives, session),
        "members of etcd": session.store.members,
        "nodes": partial(_nodes, session),
        "cluster map": partial(_map, session),
        "settings of the cluster": partial(_settings, session),
        "disks": partial(_disks, session),
        "backup targets": partial(targets.list_all, client),
        "schedules": partial(_schedules, client),
        "open alerts": partial(alerts.open_alerts, client),
        "events": partial(_events, session, since),
        "history of the cluster": partial(_curves, session, since),
        "history of drives and disks": partial(_ranking, session, since),
    }
    await report.add("the cluster", sources)
    with report.attempt("the search for the cluster's own secrets"):
        report.secrets |= await _secrets(session)
        report.knows_stored_secrets = True


async def _nodes(session: Session) -> list[object]:
    """Return all that each node says about itself, its version included."""
    answers = await session.statuses(await session.cluster_map())
    return [{"node": node, "answer": answer} for node, answer in sorted(answers.items())]


async def _map(session: Session) -> list[object]:
    return [await session.cluster_map()]


async def _settings(session: Session) -> str:
    found, _ = await session.store.list(session.keys.settings)
    lines = (f"{kv.key} {kv.value.decode(errors='replace')}" for kv in found)
    return "\n".join((session.config.encode().decode(), *lines))


async def _disks(session: Session) -> list[object]:
    """List the disks without the values of their attributes, where users may keep anything."""
    disks = await all_vdis(session.catalog)
    return [{**disk, "attributes": sorted(disk["attributes"])} for disk in disks]


async def _schedules(client: Client) -> list[object]:
    return [each.content(time.time()) for each in await schedules.list_all(client)]


async def _events(session: Session, since: float) -> str:
    lines = []
    for event in await list_events(session):
        if (record := event.record).at >= since:
            at = moment(record.at, "%Y-%m-%dT%H:%M:%S%z")
            lines.append(f"{at} {record.level} {record.source}: {event.text}")
    return "\n".join(lines) or "none"


async def _curves(session: Session, since: float) -> list[object]:
    curves = await get_history(session)
    return [
        {"span": span, **point.content()}
        for span, points in curves.items()
        for point in points
        if point.at >= since
    ]


async def _ranking(session: Session, since: float) -> list[object]:
    """Return the load and the waits of each, as `cluster history --top` shows them."""
    shown = SHOW_PROGRESS.set(None)  # The report has a bar of its own.
    try:
        ranking = await get_ranking(session, since)
    finally:
        SHOW_PROGRESS.reset(shown)
    return [
        {"since": ranking.since, "until": ranking.until, "problems": ranking.problems},
        *({"kind": "drive", **each.content()} for each in ranking.drives),
        *({"kind": "disk", **each.content()} for each in ranking.disks),
    ]


async def _secrets(session: Session) -> set[str]:
    keys = session.keys
    found: set[str] = set()
    for path, value in (await session.catalog.secrets.export()).items():
        with suppress(ValueError):  # Not a record, but a key, which `redact` knows by its shape.
            record = json.loads(value)
            found.update(_private_values(record))
            if (keys.secrets + path).startswith(keys.alert_receivers):
                found.update(secrets_in_url(record["url"]))
    return found


def _private_values(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for name in value.keys() - _PUBLIC_FIELDS:
            yield from _private_values(value[name])

"""The commands of `sheepctl alert`."""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from dataclasses import asdict
from pathlib import Path
from typing import Any

from sheepctl.output import answer, print_json, print_table, read_secret, say
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.finding import some
from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.health import mutes
from sheepfs.admin.health.alerts import receivers, status
from sheepfs.admin.health.alerts.ledger import Alert
from sheepfs.admin.health.alerts.receivers import Receiver
from sheepfs.runtime.units import parse_duration

log = logging.getLogger(__name__)

NO_SERVICE = (
    "no alert service runs, so no alerts are sent. On two or more hosts:"
    " systemctl enable --now sheepfs-alerts (without systemd: sheepctl alert serve)"
)


async def alert_add(arguments: Namespace) -> int:
    url = read_secret("URL: ") if arguments.url == "-" else arguments.url
    async with open_client(arguments) as client:
        added = await receivers.add(client, url, arguments.name)
        hosts = await status.service_hosts(client)
    if not hosts:
        say(NO_SERVICE)
    text = f"Added receiver {added.name} ({added.url}). Try it: sheepctl alert test {added.name}"
    return answer(arguments, {"name": added.name, "url": added.url, "services": hosts}, text)


async def alert_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        alerts = await status.open_alerts(client)
        hosts = await status.service_hosts(client)
        found = await status.list_receivers(client)
        muted = await mutes.list_all(client)
    if found is None:
        say("receivers are secrets, which this role may not read")
    if arguments.json:
        shown = None if found is None else [asdict(receiver) for receiver in found]
        print_json(
            {
                "receivers": shown,
                "alerts": list(map(_content, alerts)),
                "services": hosts,
                "mutes": list(map(asdict, muted)),
            }
        )
    elif arguments.names:
        for receiver in found or ():
            print(printable(receiver.name))
    else:
        if found is not None:
            _print_receivers(found)
        for each in muted:
            print(printable(_say_mute(each)))
        _print_alerts(alerts, hosts)
    return 0


def _content(alert: Alert) -> dict[str, Any]:
    return {name: getattr(alert, name) for name in ("key", "title", "text", "remedy", "since")}


def _print_receivers(found: list[Receiver]) -> None:
    if found:
        print_table(
            ("RECEIVER", "URL", ">PENDING", "LAST ERROR"),
            ((each.name, each.url, each.pending, each.error or "-") for each in found),
        )
    else:
        print("No receivers yet. Add one: sheepctl alert add URL")
    print()


def _print_alerts(alerts: list[Alert], hosts: list[str]) -> None:
    for alert in alerts:
        print(printable(f"{alert.title}, since {moment(alert.since)}"))
        for line in f"{alert.text}\nRemedy: {alert.remedy}".split("\n"):
            print(f"  {printable(line)}")
    if not hosts:
        say(NO_SERVICE)
        return
    if not alerts:
        print("No open alerts.")
    standby = f"; standing by: {', '.join(hosts[1:])}" if hosts[1:] else ""
    print(printable(f"Sender: {hosts[0]}{standby}"))


async def alert_remove(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        await receivers.remove(client, arguments.name)
    return answer(arguments, {"name": arguments.name}, f"Removed receiver {arguments.name}")


async def alert_test(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        hosts = await status.service_hosts(client)
        results = await receivers.send_test(client, arguments.name)
    answer(
        arguments,
        [{"name": each.name, "sent": not each.error, "error": each.error} for each in results],
        *(f"{each.name}: {each.error or 'sent'}" for each in results),
    )
    if not hosts:
        say(NO_SERVICE)
    return int(any(each.error for each in results))


async def alert_mute(arguments: Namespace) -> int:
    # Imported late: the other commands need none of the checks.
    from sheepfs.admin.health.health import get_health

    for_s = parse_duration(arguments.duration, "time")
    async with open_client(arguments) as client:
        made = await mutes.mute(client, arguments.code, arguments.subject, for_s=for_s)
        alike = [each for each in (await get_health(client)).findings if each.code == made.code]
    if not any(made.subject in ("", each.subject) for each in alike):
        others = f", but there is: {some(each.name for each in alike)}" if alike else ""
        say(f"there is no such finding now{others}")
    return answer(arguments, asdict(made), _say_mute(made))


async def alert_unmute(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        ended = await mutes.unmute(client, arguments.code, arguments.subject)
    lines = [f"Unmuted {_name(each)}" for each in ended]
    return answer(
        arguments,
        {"unmuted": list(map(asdict, ended))},
        *(lines or ["There is no such mute: nothing to do. `sheepctl alert list` shows all"]),
    )


def _name(mute: mutes.Mute) -> str:
    return f"{mute.code} {mute.subject}" if mute.subject else f"every {mute.code}"


def _say_mute(mute: mutes.Mute) -> str:
    return f"Muted {_name(mute)} until {moment(mute.until)}"


async def alert_serve(arguments: Namespace) -> int:
    # Imported late: the other commands need none of it.
    from sheepfs.admin.services.alerter import serve
    from sheepfs.monitoring.http_service import stop_signals
    from sheepfs.monitoring.logs import log_to_stderr
    from sheepfs.runtime.garbage import start_collecting_garbage
    from sheepfs.runtime.service import notify, share_one_heap

    share_one_heap()
    start_collecting_garbage()
    log_to_stderr("json" if arguments.json else "text", "debug" if arguments.verbose else "info")
    directory = arguments.state_directory or os.environ.get("STATE_DIRECTORY")

    def on_ready() -> None:
        log.info("watching cluster %s", arguments.cluster)
        notify("READY=1")

    with stop_signals(log) as stopped:
        await serve(
            arguments,
            stopped,
            directory=Path(directory) if directory else None,
            delay_s=arguments.delay,
            on_ready=on_ready,
            metrics=arguments.metrics,
        )
    return 0

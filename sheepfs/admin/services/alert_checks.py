"""Asking the cluster what is wrong."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.codes import CODES
from sheepfs.admin.base.session import ask_node
from sheepfs.admin.health import mutes
from sheepfs.admin.health.alerts import conditions
from sheepfs.admin.health.alerts.conditions import Condition
from sheepfs.admin.health.alerts.ledger import Ledger
from sheepfs.admin.health.health import get_health
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.quoting import cause
from sheepfs.runtime.tasks import gather

log = logging.getLogger(__name__)

_BACKUPS_UNKNOWN = conditions.BACKUP + CODES["backups-unknown"].key


async def find_conditions(client: Client, ledger: Ledger) -> list[Condition]:
    """Return all that is wrong now. Raises UnreachableError: etcd does not answer."""
    try:
        found = await _health(client)
    except UnreachableError:
        raise
    except Exception as error:  # A broken check must be an alert, not silence.
        log.debug("the health check failed", exc_info=True)
        title = "the health check fails"
        remedy = "run `sheepctl alert serve -v` on the sender's host for details"
        failure = Condition("check/health", title, f"{title}: {cause(error)}", remedy)
        return _with_unchecked([failure], ledger, conditions.HEALTH, conditions.BACKUP)
    if any(each.key == _BACKUPS_UNKNOWN for each in found):
        return _with_unchecked(found, ledger, conditions.BACKUP)
    return found


async def _health(client: Client) -> list[Condition]:
    health = await get_health(client.session)
    try:
        for each in await mutes.review(client.session, health.findings):
            log.info(
                "a mute has ended, as its finding is much worse: %s %s", each.code, each.subject
            )
    except SheepError as error:  # The alerts are right without it, and the next check tries again.
        log.debug("the mutes cannot be updated: %s", error)
    return conditions.of_health(health)


def _with_unchecked(found: list[Condition], ledger: Ledger, *prefixes: str) -> list[Condition]:
    """Add the open alerts with these prefixes: what could not be checked is not resolved."""
    checked = {each.key for each in found}
    return found + [
        Condition(key, alert.title, alert.text, alert.remedy, alert.signature)
        for key, alert in ledger.open.items()
        if key.startswith(prefixes) and key not in checked
    ]


async def any_daemon_answers(addresses: Sequence[str], cluster: str) -> bool:
    """Return whether one of these storage daemons is there; it needs no etcd."""

    async def nothing(_link: object) -> None:
        """The greeting is answer enough."""

    async def ask(address: str) -> str | None:
        return await ask_node(address, cluster, nothing)

    return any(error is None for _, error in await gather(ask, list(addresses)))

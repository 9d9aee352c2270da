"""Asking the cluster what is wrong."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from sheepfs.api.alerts import conditions
from sheepfs.api.alerts.conditions import Condition
from sheepfs.api.alerts.ledger import Ledger
from sheepfs.api.client import Client
from sheepfs.api.health import get_health
from sheepfs.api.schedules.status import problems
from sheepfs.api.session import ask_node
from sheepfs.core.errors import UnreachableError
from sheepfs.core.quoting import cause
from sheepfs.tasks import gather

log = logging.getLogger(__name__)


async def find_conditions(client: Client, ledger: Ledger) -> list[Condition]:
    """Return all that is wrong now. Raises UnreachableError: etcd does not answer."""
    found = []
    for prefix, check in ((conditions.HEALTH, _health), (conditions.BACKUP, _backups)):
        try:
            found += await check(client)
        except UnreachableError:
            raise
        except Exception as error:  # One broken check must not silence the other.
            what = prefix.removesuffix("/")
            log.debug("the %s check failed", what, exc_info=True)
            title = f"the {what} check fails"
            remedy = "run `sheepctl alert serve -v` on the sender's host for details"
            found.append(Condition(f"check/{what}", title, f"{title}: {cause(error)}", remedy))
            # What could not be checked is not resolved.
            found += [
                Condition(key, alert.title, alert.text, alert.remedy, alert.signature)
                for key, alert in ledger.open.items()
                if key.startswith(prefix)
            ]
    return found


async def _health(client: Client) -> list[Condition]:
    return conditions.of_health(await get_health(client.session))


async def _backups(client: Client) -> list[Condition]:
    found = await problems(client, client.catalog.records.clock())
    return [conditions.of_backup(each.key, each.text, each.remedy, each.gist) for each in found]


async def any_daemon_answers(addresses: Sequence[str], cluster: str) -> bool:
    """Return whether one of these storage daemons is there; it needs no etcd."""

    async def nothing(_link: object) -> None:
        """The greeting is answer enough."""

    async def ask(address: str) -> str | None:
        return await ask_node(address, cluster, nothing)

    return any(error is None for _, error in await gather(ask, list(addresses)))

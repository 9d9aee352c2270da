"""What the alert services keep in etcd: who runs, what is open, and how deliveries went."""

from __future__ import annotations

from dataclasses import dataclass, field

from sheepfs.admin.base.client import Client
from sheepfs.admin.health.alerts import receivers
from sheepfs.admin.health.alerts.ledger import Alert, Ledger, Progress
from sheepfs.admin.health.alerts.receivers import Receiver
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.record_format import LATER
from sheepfs.core.records import Record
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd_errors import DeniedError


@dataclass(frozen=True, slots=True)
class ServiceRecord(Record):
    """`alerts/services/<id>`, leased: a running service. The oldest key is the sender's."""

    host: str
    level: int = field(default=0, metadata=LATER)
    """The service's protocol level; releases up to 0.4 do not tell it."""


def state_key(keys: Keys) -> str:
    """Return the key of the ledger."""
    return keys.alerts + "state"


def service_key(keys: Keys, service: str = "") -> str:
    """Return the key of a service; without one, the prefix of all."""
    return f"{keys.alerts}services/{service}"


async def open_alerts(client: Client) -> list[Alert]:
    """Return the open alerts, the oldest first. They are out of date while no service runs."""
    ledger, _ = await read_ledger(client.catalog)
    return sorted(ledger.open.values(), key=lambda alert: (alert.since, alert.key))


async def service_hosts(client: Client) -> list[str]:
    """Return the hosts on which the service runs; the first one sends."""
    return [record.host for _, record in await read_services(client.catalog)]


async def list_receivers(client: Client) -> list[Receiver] | None:
    """Return the receivers by name; None if this program's role may not read secrets."""
    ledger, _ = await read_ledger(client.catalog)
    try:
        known = await receivers.read_all(client.catalog)
    except DeniedError:
        return None
    return [
        Receiver(
            name,
            record.shown,
            record.created,
            len(ledger.pending(record.id)),
            ledger.receivers.get(record.id, Progress()).error,
        )
        for name, record in known.items()
    ]


async def read_ledger(catalog: Catalog) -> tuple[Ledger, int]:
    """Return the ledger and its revision. An unreadable one is empty: better repeat than stop."""
    found = await catalog.store.get(state_key(catalog.keys))
    if found is None:
        return Ledger(), 0
    ledger = catalog.records.parsed(found, lambda kv: Ledger.decode(kv.value))
    return ledger or Ledger(), found.mod_revision


async def read_services(catalog: Catalog) -> list[tuple[KeyValue, ServiceRecord]]:
    """Return the running services in the order of succession."""
    found = await catalog.records.read_all(
        service_key(catalog.keys), lambda kv: (kv, ServiceRecord.decode(kv.value))
    )
    return sorted(found, key=lambda item: item[0].create_revision)

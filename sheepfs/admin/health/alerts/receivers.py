"""Who gets alerts: URLs that are kept among the cluster's secrets.

Always holds:
- A URL is never part of a result, an error or a log. `ReceiverRecord.shown` stands for it.
"""

from __future__ import annotations

import itertools
import re
import secrets
import socket
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from sheepfs.admin.base.client import Client
from sheepfs.admin.health.alerts import delivery, messages
from sheepfs.core.errors import ProtocolError, UsageError, VdiExistsError, VdiNotFoundError
from sheepfs.core.records import Record
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.tasks import gather

MOST_URL = 4096
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_KINDS = {
    **dict.fromkeys(("mailto", "mailtos"), "mail"),
    **dict.fromkeys(("http", "https", "json", "jsons", "form", "forms", "xml", "xmls"), "webhook"),
}
"""The schemes that have a host in the place of the host. Many others have a token there."""


@dataclass(frozen=True, slots=True)
class ReceiverRecord(Record):
    """`alert-receivers/<name>`. The `id` tells it from an earlier receiver of the same name."""

    id: str
    url: str = field(repr=False)
    created: float = 0.0

    @property
    def scheme(self) -> str:
        """Of the URL."""
        return self.url.partition("://")[0].lower()

    @property
    def shown(self) -> str:
        """The scheme and, where that is certainly no secret, the host."""
        try:
            parts = urlsplit(self.url)
        except ValueError:
            return f"{self.scheme}://…"
        names = "".join(option.partition("=")[0] for option in parts.query.split("&"))
        # A password with a bare `/`, `?` or `#` ends the host early: that is then a part of it.
        is_sure = self.scheme in _KINDS and "@" not in parts.path + names + parts.fragment
        return f"{self.scheme}://{parts.hostname if is_sure and parts.hostname else '…'}"


@dataclass(frozen=True, slots=True)
class Receiver:
    """A receiver without its secrets.

    Attributes:
        url: at most the scheme and the host.
        pending: changes of alerts that it has yet to get.
        error: why its last delivery failed; empty if it did not.
    """

    name: str
    url: str
    created: float
    pending: int = 0
    error: str = ""


async def add(client: Client, url: str, name: str | None = None) -> Receiver:
    """Add a receiver; by default it is named after its kind. Nothing is sent.

    Raises:
        UsageError: a bad URL or name.
        VdiExistsError: the name or the URL is there already.
    """
    if name is not None:
        _check_name(name)
    url = url.strip()
    if len(url) > MOST_URL:
        raise UsageError(f"the URL of a receiver has at most {MOST_URL} characters")
    await delivery.check(url)
    catalog = client.catalog
    record = ReceiverRecord(secrets.token_hex(8), url, catalog.records.clock())

    async def decide(draft: Draft) -> str:
        known = await read_all(catalog)
        if same := [other for other, found in known.items() if found.url == url]:
            raise VdiExistsError(f"receiver {same[0]} has this URL already")
        kind = _KINDS.get(record.scheme, record.scheme)
        numbered = (f"{kind}-{number}" if number > 1 else kind for number in itertools.count(1))
        chosen = name or next(each for each in numbered if each not in known)
        if await draft.read(catalog.keys.alert_receivers + chosen) is not None:
            raise VdiExistsError(f"there is a receiver {chosen} already: choose another name")
        await catalog.secrets.put(draft, catalog.keys.alert_receivers + chosen, record)
        return chosen

    return Receiver(await catalog.records.commit(decide), record.shown, record.created)


async def remove(client: Client, name: str) -> None:
    """Remove a receiver. Raises VdiNotFoundError: there is none of that name."""
    _check_name(name)
    key = client.catalog.keys.alert_receivers + name

    async def decide(draft: Draft) -> None:
        if await draft.read(key) is None:
            raise _not_found(name)
        draft.delete(key)

    await client.catalog.records.commit(decide)


async def send_test(client: Client, name: str | None = None) -> list[Receiver]:
    """Send a test message from this host to one receiver or all; each one's `error` is the result.

    Raises:
        VdiNotFoundError: there is no such receiver, or none at all.
    """
    known = await read_all(client.catalog)
    if name is not None:
        _check_name(name)
        if name not in known:
            raise _not_found(name)
        known = {name: known[name]}
    if not known:
        raise VdiNotFoundError("there are no receivers: sheepctl alert add URL")
    message = messages.trial(client.catalog.keys.cluster_name, socket.gethostname())
    results = await gather(lambda each: delivery.deliver(known[each].url, message), list(known))
    return [
        Receiver(each, known[each].shown, known[each].created, error=error)
        for each, error in results
    ]


async def read_all(catalog: Catalog) -> dict[str, ReceiverRecord]:
    """Return the receivers by name, with their secrets. Raises DeniedError: the role may not."""
    return await catalog.secrets.read_all(catalog.keys.alert_receivers, decode)


def decode(data: bytes) -> ReceiverRecord:
    """Parse a record. Raises UsageError, which unlike the usual error quotes nothing of it."""
    try:
        return ReceiverRecord.decode(data)
    except ProtocolError:
        raise UsageError("this version cannot read the receiver's record") from None


def _check_name(name: str) -> None:
    # Not quoted: it may be a URL in the wrong place.
    if not _NAME.fullmatch(name):
        raise UsageError(
            "a receiver's name has up to 64 letters, digits, '.', '_' and '-';"
            " `sheepctl alert list` shows the names"
        )


def _not_found(name: str) -> VdiNotFoundError:
    return VdiNotFoundError(f"there is no receiver {name}: sheepctl alert list")

"""Delivering a message with apprise.

Always holds:
- No text from apprise or its libraries leaves this module, in a log or in an error: any of it may
  quote the URL. The reason of a failure is one of the fixed phrases below.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
import threading
import warnings
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import urlsplit, urlunsplit

import trio

from sheepfs.admin.health.alerts.messages import Message
from sheepfs.core.errors import UsageError

if TYPE_CHECKING:
    from apprise import Apprise, AppriseAsset, NotifyBase

TIMEOUT_S = 60.0
_T = TypeVar("_T")
_HTTP_STATUS = re.compile(r"error=([1-5]\d\d)\b")
_REASONS = (
    ("Connection refused", "the connection was refused"),
    (r"Name or service not known|name resolution|No address", "the host name is not found"),
    (r"No route to host|Network is unreachable", "the host cannot be reached"),
    (r"CERTIFICATE_VERIFY_FAILED", "the server's certificate is not trusted"),
    (r"STARTTLS|\[SSL", "TLS failed: check the scheme and the port"),
    (r"timed out", "the server did not answer in time"),
    (r"\(53[0458],|AUTH extension", "the mail server refused the login"),
    (r"\([45]\d\d, b|recipient .* was refused", "the mail server refused the message"),
)
_BAD_URL = (
    "this is no valid URL of a receiver. Examples: mailtos://USER:PASSWORD@example.com?to=ADDRESS,"
    " https://example.com/hook, slack://TOKEN/CHANNEL. Percent-encode special characters of a"
    " password; see docs/operation/alerts.md"
)
_logged: ContextVar[list[str]] = ContextVar("logged")
_loading = threading.Lock()


class _Collector(logging.Handler):
    """Keeps apprise's log, its only account of a failure, for the call that caused it."""

    def emit(self, record: logging.LogRecord) -> None:
        # The payload is left out, as an alert's own text may well say "Connection refused".
        if record.levelno >= logging.WARNING or "Exception" in str(record.msg):
            _logged.get([]).append(record.getMessage())


_COLLECTOR = _Collector()


async def check(url: str) -> None:
    """Raise UsageError unless apprise can use a URL. Nothing is sent."""
    if not url.isprintable() or await _in_thread(lambda: _load(url)) is None:
        raise UsageError(_BAD_URL)


async def deliver(url: str, message: Message) -> str:
    """Send a message; return why that failed, or nothing.

    Cancellation: it may still be sent.
    """
    with trio.move_on_after(TIMEOUT_S):
        return await _in_thread(lambda: _send(url, message))
    return f"no answer within {TIMEOUT_S:g} s"


async def _in_thread(call: Callable[[], _T]) -> _T:
    # With a limiter of its own, a thread that hangs takes no place from the calls to etcd.
    limiter = trio.CapacityLimiter(1)
    return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=limiter)


def _send(url: str, message: Message) -> str:
    logged: list[str] = []
    _logged.set(logged)
    if (notifier := _load(url)) is None:
        return "apprise on this host cannot use the URL"
    try:
        if notifier.notify(message.body, message.title, message.kind, body_format="text"):
            return ""
    except Exception as error:  # A plugin's bug must neither end the service nor show the URL.
        logged.append(str(error))
    text = "\n".join(logged)
    if status := _HTTP_STATUS.search(text):
        return f"the server answered with HTTP status {status[1]}"
    known = (reason for pattern, reason in _REASONS if re.search(pattern, text))
    return next(known, "the delivery failed: check the URL")


def _load(url: str) -> Apprise | None:
    # Apprise loads its plugins at the first use, which is not safe from several threads.
    with _loading:
        for name in ("apprise", "urllib3", "requests_oauthlib", "oauthlib"):
            logging.getLogger(name).propagate = False
            logging.getLogger(name).addHandler(_COLLECTOR)
        logging.getLogger("apprise").setLevel(logging.DEBUG)
        # Its mail plugin imports this module; with `-W error` no plugin at all would load.
        warnings.filterwarnings("ignore", "'imghdr' is deprecated", DeprecationWarning)
        # Imported late: it takes half a second.
        from apprise import Apprise, AppriseAsset

        notifier = Apprise(asset=AppriseAsset(app_id="sheepfs", async_mode=False))
        try:
            plugin = _plugin(url, notifier.asset)
        except Exception:  # As above.
            return None
        if plugin is None:
            return None
        if plugin.verify_certificate:
            # Plugins pass this on as `verify=` of requests, which also takes a path.
            plugin.verify_certificate = _authorities()  # type: ignore[assignment]
        return notifier if notifier.add(plugin) else None


def _authorities() -> str | bool:
    """Return the host's CA store, to which its operator adds; True leaves it to requests."""
    if os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE"):
        return True
    return ssl.get_default_verify_paths().cafile or True


def _plugin(url: str, asset: AppriseAsset) -> NotifyBase | None:
    """Return apprise's sender for a URL; for a plain web address, its JSON webhook."""
    from apprise import Apprise

    scheme = {"http": "json", "https": "jsons"}.get(url.partition("://")[0].lower())
    if scheme is None:
        # Not `Apprise.add(url)`, which would split it at commas and spaces.
        return Apprise.instantiate(url, asset=asset)
    parts = urlsplit(url)
    # A redirected POST turns into a GET, which would succeed without the message.
    plugin = Apprise.instantiate(f"{scheme}://{parts.netloc}/?redirect=no", asset=asset)
    if plugin is not None:
        # Set afterwards: apprise would encode the path anew, and take the query for its options.
        plugin.fullpath = urlunsplit(("", "", parts.path or "/", parts.query, ""))
    return plugin

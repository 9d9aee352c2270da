"""A report as one text, which its sender can read before it leaves the site.

Always holds:
- A part that fails or hangs is named with the reason, and costs no other part.
- All text passes through `redact`, the reasons too.
"""

from __future__ import annotations

import dataclasses
import json
import socket
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager

import trio

from sheepfs import __version__
from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.health.report.redaction import REMOVED, redact
from sheepfs.core.errors import SheepError
from sheepfs.runtime.feedback import progress
from sheepfs.runtime.tasks import first_error, for_each

PATIENCE_S = 30.0
AT_ONCE = 4
UNSEARCHED = (
    "The cluster's stored secrets could not be read. If a log quotes one of them, it is removed"
    " only where it looks like a secret."
)

Source = Callable[[], Awaitable[object]]
"""Returns the content of a part: text, or records that are shown as JSON."""


class BugReport:
    """A report that is being gathered.

    Attributes:
        secrets: values to remove wherever they appear.
        knows_stored_secrets: those include the secrets that the cluster keeps in etcd.
    """

    def __init__(self) -> None:
        self.secrets: set[str] = set()
        self.knows_stored_secrets = False
        self._made = time.time()
        self._parts: dict[str, str] = {}
        self._missing: dict[str, str] = {}

    @property
    def file_name(self) -> str:
        """A name that differs between hosts and times."""
        return f"sheepfs-report-{socket.gethostname()}-{moment(self._made, '%Y%m%d-%H%M%S')}.txt"

    @property
    def titles(self) -> list[str]:
        """Of the parts that have content."""
        return [title for title, text in self._parts.items() if text]

    @property
    def missing(self) -> dict[str, str]:
        """Why parts could not be gathered, by their titles."""
        return {title: redact(why, self.secrets) for title, why in sorted(self._missing.items())}

    async def add(self, what: str, sources: Mapping[str, Source]) -> None:
        """Gather parts by their titles. `what` names them all, for the progress."""

        async def add_one(title: str) -> None:
            with self.attempt(title):
                self._parts[title] = await trio.to_thread.run_sync(_as_text, await sources[title]())
            advance(1)

        self._parts |= dict.fromkeys(sources, "")  # In this order, whichever is ready first.
        with progress(what, len(sources), things=True) as advance:
            await for_each(add_one, sources, AT_ONCE)

    @contextmanager
    def attempt(self, title: str) -> Iterator[trio.CancelScope]:
        """Limit the time of a block, and record its failure instead of raising it."""
        try:
            with trio.fail_after(PATIENCE_S) as limit:
                yield limit
        except Exception as raised:
            self._missing[title] = _reason(first_error(raised))

    def text(self) -> str:
        """Return the whole report, without secrets."""
        made = moment(self._made, "%Y-%m-%d %H:%M:%S %z")
        lines = [
            f"Report of sheepfs {__version__} on {socket.gethostname()}, {made}",
            f"What was recognized as a secret is shown as {REMOVED}.",
            *([] if self.knows_stored_secrets else [UNSEARCHED]),
            *(f"Missing: {title}: {why}" for title, why in self.missing.items()),
        ]
        for title in self.titles:
            lines += ["", f"===== {title} =====", redact(self._parts[title], self.secrets).rstrip()]
        whole = "\n".join(lines).expandtabs()
        return "".join(printable(line) + "\n" for line in whole.split("\n"))


def _reason(error: BaseException) -> str:
    if isinstance(error, trio.TooSlowError):
        return f"no answer within {PATIENCE_S:g} s"
    if isinstance(error, SheepError | OSError):
        return str(error)
    # This may be the very bug that is being reported.
    return "".join(traceback.format_exception(error)).strip()


def _as_text(content: object) -> str:
    """Show a list with one record on each line, so that thousands of disks can be searched."""
    if isinstance(content, str):
        return content
    if isinstance(content, list):
        return "\n".join(json.dumps(_plain(each), default=str) for each in content) or "none"
    return json.dumps(_plain(content), indent=1, default=str)


def _plain(value: object) -> object:
    """Turn records into dictionaries. `json` alone would drop the field names of named tuples."""
    if dataclasses.is_dataclass(value):
        value = {f.name: getattr(value, f.name) for f in dataclasses.fields(value) if f.repr}
    elif hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(each) for each in value]
    return value

"""What a service needs in order to report that etcd is down, kept in a file of its host."""

from __future__ import annotations

import fcntl
import hashlib
import json
import logging
import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from sheepfs.admin.health.alerts import receivers
from sheepfs.admin.health.alerts.ledger import Ledger
from sheepfs.admin.health.alerts.receivers import ReceiverRecord
from sheepfs.core.errors import MALFORMED, SheepError, UsageError
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime import durable

log = logging.getLogger(__name__)

FORMAT = 1


@dataclass(frozen=True, slots=True)
class Cached:
    """What etcd last said, and this service's own alert about etcd.

    Attributes:
        cluster: its unique id; empty if etcd has never answered.
        rank: how many services are ahead of this one.
        witnesses: addresses of the storage daemons on the hosts of those services.
    """

    cluster: str = ""
    receivers: Mapping[str, ReceiverRecord] = field(default_factory=dict)
    rank: int = 0
    witnesses: tuple[str, ...] = ()
    ledger: Ledger = field(default_factory=Ledger)

    def encode(self) -> bytes:
        """Return the file."""
        content = {
            "format": FORMAT,
            "cluster": self.cluster,
            "receivers": {name: each.encode().decode() for name, each in self.receivers.items()},
            "rank": self.rank,
            "witnesses": self.witnesses,
            "ledger": self.ledger.encode().decode(),
        }
        return json.dumps(content).encode()

    @classmethod
    def decode(cls, data: bytes) -> Cached:
        """Parse the file. Raises one of MALFORMED, or a SheepError."""
        content = json.loads(data)
        if content["format"] != FORMAT:
            raise ValueError("unknown format")
        return cls(
            str(content["cluster"]),
            {name: receivers.decode(text.encode()) for name, text in content["receivers"].items()},
            int(content["rank"]),
            tuple(map(str, content["witnesses"])),
            Ledger.decode(content["ledger"].encode()),
        )


class Cache:
    """The file; without a path, nothing is kept."""

    def __init__(self, path: Path | None, host: str) -> None:
        self._path = path
        self._saved: Cached | None = None
        self._complaint = Complaint()
        self.service = f"{host}-{_place(path) if path else secrets.token_hex(4)}"
        """The service's id. A restart keeps it, and so does not wait for its own former lease."""

    def load(self) -> Cached:
        """Return what was saved; nothing if the file is missing or damaged."""
        try:
            if self._path is not None and self._path.exists():
                self._saved = Cached.decode(self._path.read_bytes())
        except (OSError, SheepError, *MALFORMED):
            # Without the error, which may quote a URL.
            log.warning("%s cannot be read, and is replaced once etcd answers", self._path)
        return self._saved or Cached()

    async def save(self, cached: Cached) -> None:
        """Write it if it has changed. A failure is only logged: a full disk must stop no alert."""
        if self._path is None or cached == self._saved or not cached.cluster:
            return
        try:
            await trio.to_thread.run_sync(_write, self._path, cached.encode())
            self._saved = cached
        except OSError as error:
            if self._complaint.due():
                log.warning("cannot write %s: %s", self._path, error.strerror)


@contextmanager
def opened(directory: Path | None, cluster: str, host: str) -> Iterator[Cache]:
    """Use a directory, alone. Raises UsageError: that is not possible."""
    if directory is None:
        yield Cache(None, host)
        return
    with ExitStack() as stack:
        try:
            durable.make_directories(directory, 0o700)
            lock = stack.enter_context((directory / f"{cluster}.lock").open("ab"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(f"another alert service uses {directory}") from None
        except OSError as error:
            raise UsageError(f"cannot use the directory {directory}: {error.strerror}") from None
        yield Cache(directory.resolve() / f"{cluster}.json", host)


def _place(path: Path) -> str:
    """Tell this file from others, also on hosts that were given the same name."""
    machine = b""
    with suppress(OSError):
        machine = Path("/etc/machine-id").read_bytes()
    return hashlib.sha256(machine + os.fsencode(path)).hexdigest()[:8]


def _write(path: Path, content: bytes) -> None:
    new = path.with_suffix(".new")
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
    durable.replace(new, path)

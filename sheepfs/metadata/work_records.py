"""The records of procedures that have begun and not finished, such as a host's restart."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import Record
from sheepfs.metadata.transactions import Records

RESTART = "host restart"


@dataclass(frozen=True, slots=True)
class WorkRecord(Record):
    """`reserved/work/…`, and `reserved/restart` for the procedure that has the cluster's turn.

    Attributes:
        host: where its command ran last.
        units: the services that it has begun to restart, separated by spaces.
        failure: why its command has ended early.
        machine: tells apart hosts that have the same name.
        command: of sheepctl, without arguments.
        arguments: those with which the command finishes this work, quoted for a shell.
        subject: what it works on, such as `node 3`; empty for the host itself.
    """

    host: str
    units: str = ""
    failure: str = ""
    machine: str = ""
    command: str = RESTART
    arguments: str = ""
    subject: str = ""

    @property
    def command_line(self) -> str:
        """What finishes the work."""
        return f"sheepctl {self.command} {self.arguments}".rstrip()

    @property
    def unfinished(self) -> str:
        """Why others must wait."""
        return f"`sheepctl {self.command}` on {self.host} has not finished"


class StoredWork(NamedTuple):
    """A record as etcd has it.

    Attributes:
        is_running: a command is at work on it.
    """

    key: str
    revision: int
    record: WorkRecord
    is_running: bool


def running_key(keys: Keys, key: str) -> str:
    """Return the leased key that exists while a command works on the record at `key`."""
    return keys.running_work + key.removeprefix(keys.reserved)


async def read_work(records: Records) -> list[StoredWork]:
    """Return all work that has begun and not finished."""
    keys = records.keys
    reading = await records.store.read([keys.restart_turn], [keys.work, keys.running_work], 0)
    found = {kv.key: kv for kv in (*reading.found, *reading.changed)}

    def parse(kv: KeyValue) -> StoredWork:
        record = WorkRecord.decode(kv.value)
        # Release 0.6 leases the turn's record itself, and keeps no second key.
        has_lease = bool(kv.lease) or running_key(keys, kv.key) in found
        return StoredWork(kv.key, kv.mod_revision, record, has_lease and not record.failure)

    names = sorted(key for key in found if not key.startswith(keys.running_work))
    return [work for key in names if (work := records.parsed(found[key], parse))]

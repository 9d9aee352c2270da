"""The file format of the increments that bring an export of the metadata up to date. Pure.

Always holds:
- An export with any number of its first increments is the metadata as of one revision.
- An increment counts only if it is intact, names this export, and begins where the last one ended.
Source: docs/internals/restore.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from xxhash import xxh3_128_hexdigest

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.metadata_export import Export
from sheepfs.core.quoting import cause, excerpt
from sheepfs.core.seen import LastWrite

FORMAT = 1


@dataclass(frozen=True, slots=True)
class Increment:
    """What has changed in etcd after the revision `after`, up to and including `revision`.

    Attributes:
        export: the field `created` of the export that it belongs to.
        created: when it was made, in seconds since 1970; informational.
        keys: as in an export; None for a deleted key.
        last_write: the last write that etcd had shown. An etcd without it was rolled back.
    """

    export: float
    after: int
    revision: int
    created: float
    keys: Mapping[str, bytes | None]
    last_write: LastWrite

    def encode(self) -> bytes:
        """Return its line of the file."""
        fields = {
            "format": FORMAT,
            "export": self.export,
            "after": self.after,
            "revision": self.revision,
            "created": self.created,
            "last_write": self.last_write,
            "keys": {
                key: None if value is None else value.decode(errors="surrogateescape")
                for key, value in self.keys.items()
            },
        }
        body = json.dumps(fields, separators=(",", ":")).encode()
        return b"%b %b\n" % (xxh3_128_hexdigest(body).encode(), body)


def _decode(body: bytes) -> Increment:
    try:
        fields = json.loads(body)
        if fields["format"] != FORMAT:
            raise ProtocolError(
                f"the export's increments have format {excerpt(fields['format'])}; this version"
                f" knows {FORMAT}"
            )
        return Increment(
            float(fields["export"]),
            int(fields["after"]),
            int(fields["revision"]),
            float(fields["created"]),
            {
                key: None if text is None else text.encode(errors="surrogateescape")
                for key, text in fields["keys"].items()
            },
            LastWrite(*map(int, fields["last_write"])),
        )
    except MALFORMED as error:
        raise ProtocolError(f"an increment of the export is malformed: {cause(error)}") from error


def parse(data: bytes, created: float, revision: int) -> Iterator[tuple[Increment, int]]:
    """Yield the increments of the export with this time and revision, each with its end in `data`.

    Raises:
        ProtocolError: an intact line cannot be understood.
    """
    end = 0
    *lines, _torn = data.split(b"\n")
    for line in lines:
        checksum, _, body = line.partition(b" ")
        if checksum != xxh3_128_hexdigest(body).encode():
            return
        increment = _decode(body)
        if (increment.export, increment.after) != (created, revision):
            return
        revision = increment.revision
        end += len(line) + 1
        yield increment, end


def apply(export: Export, data: bytes) -> Export:
    """Return an export as of its last increment in `data`. Raises as `parse` does."""
    keys = dict(export.keys)
    created, revision = export.created, export.revision
    for increment, _ in parse(data, export.created, export.revision):
        created, revision = increment.created, increment.revision
        for key, value in increment.keys.items():
            if value is None:
                keys.pop(key, None)
            else:
                keys[key] = value
    return replace(export, created=created, revision=revision, keys=keys)


def difference(old: Export, new: Export) -> dict[str, bytes | None]:
    """Return the keys of the increment that leads from one export to another."""
    changed = {key: value for key, value in new.keys.items() if old.keys.get(key) != value}
    return {**dict.fromkeys(old.keys.keys() - new.keys.keys()), **changed}

"""How records are encoded in etcd.

Always holds:
- Every record is JSON with a `format`; a newer format is refused, not guessed at.
- Fields that this version does not know are kept and written back (I17): a newer version wrote
  them. A record that is unsafe to use without them gets a newer format.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from functools import cache
from typing import Any, Self

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.quoting import cause, excerpt

FORMAT = 2
"""2: layer ids carry family and copies; snapshots, trash."""
LATER = {"later": True}
"""Marks a field that older versions of this format do not know: left out while at its default."""

_JSON_TYPES: dict[str, tuple[type, ...]] = {
    "int": (int,),
    "float": (int, float),
    "str": (str,),
    "bool": (bool,),
    "dict[str, str]": (dict,),
}
"""Type of a field -> what JSON may give for it."""


@cache
def _kinds(record: type[Record]) -> dict[str, str]:
    """Return the types of a record's fields, by name."""
    return {each.name: str(each.type) for each in fields(record) if each.name != "unknown"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """JSON encoding shared by all records."""

    unknown: dict[str, Any] = field(default_factory=dict, repr=False)
    """Fields of a newer version, as they were read."""

    def content(self) -> dict[str, Any]:
        """Return the fields by name, those of a newer version among them."""
        known = asdict(self)
        newer: dict[str, Any] = known.pop("unknown")
        return newer | known

    def encode(self) -> bytes:
        """Return the record as it is kept in etcd."""
        content = self.content()
        for each in fields(self):
            if each.metadata.get("later") and content[each.name] == each.default:
                del content[each.name]
        return json.dumps({"format": FORMAT, **content}).encode()

    @classmethod
    def decode(cls, data: bytes | bytearray | memoryview) -> Self:
        """Parse `encode`'s bytes.

        Raises:
            ProtocolError: the bytes are no such record, or of a newer format.
        """
        try:
            raw: dict[str, Any] = json.loads(bytes(data))
            found = raw.pop("format")
            if found != FORMAT:
                raise ProtocolError(
                    f"{cls.__name__} of format {excerpt(found)}; this version knows {FORMAT}"
                )
            kinds = _kinds(cls)  # type: ignore[arg-type]  # A class can be hashed.
            unknown = {name: raw.pop(name) for name in raw.keys() - kinds.keys()}
            for name, value in raw.items():
                kind = kinds[name]
                if type(value) not in _JSON_TYPES[kind] or (
                    type(value) is dict and any(type(each) is not str for each in value.values())
                ):
                    raise ProtocolError(f"{cls.__name__}.{name} is {excerpt(value)}, not {kind}")
            return cls(**raw, unknown=unknown)
        except MALFORMED as error:
            raise ProtocolError(f"not a {cls.__name__}: {cause(error)}") from error

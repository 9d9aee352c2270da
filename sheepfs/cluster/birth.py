"""The preassigned id, attributes, size and mode of a new clone or snapshot."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple, Self

from sheepfs.core.geometry import MAX_VDI_SIZE
from sheepfs.core.names import check_attributes, user_attributes

ORIGIN = "sheepfs.origin"
"""An internal attribute of a clone: the id of its source. A repeated request is known by it."""
PRIVATE = 0o600
"""A disk holds secrets, also one that began as a template that everybody may read."""


class Birth(NamedTuple):
    """An id and attributes for something new.

    Attributes:
        reserved: its id (`VdiRecords.reserve_id`); 0: the next one.
        attributes: None: it inherits the user attributes of its source.
        size: of a clone, in bytes, if that is more than its source has.
        mode: of a VDI.
        origin: to be kept as `ORIGIN`; 0: none. A holder of an older version leaves it out.
    """

    reserved: int = 0
    attributes: Mapping[str, str] | None = None
    size: int = 0
    mode: int = PRIVATE
    origin: int = 0

    @property
    def clone_request(self) -> str:
        """The request that asks a holder for this clone; one that would ignore a part refuses."""
        if (self.size, self.mode) != (0, PRIVATE):
            return "clone with size and mode"
        return "clone" if self._replace(origin=0) == AS_USUAL else "clone as"

    def attributes_after(self, source: Mapping[str, str]) -> dict[str, str]:
        """Return its attributes, given those of its source. Raises UsageError."""
        result = user_attributes(source) if self.attributes is None else dict(self.attributes)
        check_attributes(result)
        return {**result, ORIGIN: str(self.origin)} if self.origin else result

    def encode(self) -> dict[str, str]:
        """Return it as arguments of a request to a VDI's holder; none if nothing is preassigned."""
        if self == AS_USUAL:
            return {}
        numbers = {
            name: str(getattr(self, name)) for name in ("reserved", "size", "mode", "origin")
        }
        return {**numbers, "attributes": json.dumps(self.attributes)}

    @classmethod
    def decode(cls, arguments: Mapping[str, str]) -> Self:
        """Read `encode`'s result out of a request. Raises ValueError."""
        attributes = json.loads(arguments.get("attributes", "null"))
        if attributes is not None and not (
            isinstance(attributes, dict) and all(isinstance(v, str) for v in attributes.values())
        ):
            raise ValueError("attributes must map names to strings")
        size, mode = int(arguments.get("size", 0)), int(arguments.get("mode", PRIVATE))
        if not (0 <= size <= MAX_VDI_SIZE and 0 <= mode <= 0o777):
            raise ValueError("size or mode is out of range")
        reserved, origin = int(arguments.get("reserved", 0)), int(arguments.get("origin", 0))
        return cls(reserved, attributes, size, mode, origin)


AS_USUAL = Birth()

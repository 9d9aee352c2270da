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
        mode: of a VDI; None: `PRIVATE`, and for a clone see `mode_after`.
        origin: to be kept as `ORIGIN`; 0: none. A holder of an older version leaves it out.
    """

    reserved: int = 0
    attributes: Mapping[str, str] | None = None
    size: int = 0
    mode: int | None = None
    origin: int = 0

    @property
    def clone_request(self) -> str:
        """The request that asks a holder for this clone; one that would ignore a part refuses."""
        if self.size or self.mode is not None:
            return "clone with size and mode"
        return "clone" if self._replace(origin=0) == AS_USUAL else "clone as"

    def mode_after(self, source: int) -> int:
        """Return a clone's mode, given that of its source: who used that can use the clone.

        The exception is a template, which everybody may read and nobody write.
        """
        if self.mode is not None:
            return self.mode
        is_template = source & 0o004 and not source & 0o222
        return PRIVATE if is_template else source | 0o200

    def attributes_after(self, source: Mapping[str, str]) -> dict[str, str]:
        """Return its attributes, given those of its source. Raises UsageError."""
        result = user_attributes(source) if self.attributes is None else dict(self.attributes)
        check_attributes(result)
        return {**result, ORIGIN: str(self.origin)} if self.origin else result

    def encode(self) -> dict[str, str]:
        """Return it as arguments of a request to a VDI's holder; none if nothing is preassigned."""
        if self == AS_USUAL:
            return {}
        words = {name: str(value) for name, value in self._asdict().items() if value is not None}
        return {**words, "attributes": json.dumps(self.attributes)}

    @classmethod
    def decode(cls, arguments: Mapping[str, str]) -> Self:
        """Read `encode`'s result out of a request. Raises ValueError."""
        attributes = json.loads(arguments.get("attributes", "null"))
        if attributes is not None and not (
            isinstance(attributes, dict) and all(isinstance(v, str) for v in attributes.values())
        ):
            raise ValueError("attributes must map names to strings")
        size = int(arguments.get("size", 0))
        mode = int(arguments["mode"]) if "mode" in arguments else None
        if not (0 <= size <= MAX_VDI_SIZE and 0 <= (mode or 0) <= 0o777):
            raise ValueError("size or mode is out of range")
        reserved, origin = int(arguments.get("reserved", 0)), int(arguments.get("origin", 0))
        return cls(reserved, attributes, size, mode, origin)


AS_USUAL = Birth()

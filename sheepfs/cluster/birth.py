"""The preassigned id and attributes of a new clone or snapshot."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple, Self

from sheepfs.core.names import check_attributes, user_attributes


class Birth(NamedTuple):
    """An id and attributes for something new.

    Attributes:
        reserved: its id (`VdiRecords.reserve_id`); 0: the next one.
        attributes: None: it inherits the user attributes of its source.
    """

    reserved: int = 0
    attributes: Mapping[str, str] | None = None

    def attributes_after(self, source: Mapping[str, str]) -> dict[str, str]:
        """Return its attributes, given those of its source. Raises UsageError."""
        result = user_attributes(source) if self.attributes is None else dict(self.attributes)
        check_attributes(result)
        return result

    def encode(self) -> dict[str, str]:
        """Return it as arguments of a request to a VDI's holder; none if nothing is preassigned."""
        if self == AS_USUAL:
            return {}
        return {"reserved": str(self.reserved), "attributes": json.dumps(self.attributes)}

    @classmethod
    def decode(cls, arguments: Mapping[str, str]) -> Self:
        """Read `encode`'s result out of a request. Raises ValueError."""
        attributes = json.loads(arguments.get("attributes", "null"))
        if attributes is not None and not (
            isinstance(attributes, dict) and all(isinstance(v, str) for v in attributes.values())
        ):
            raise ValueError("attributes must map names to strings")
        return cls(int(arguments.get("reserved", 0)), attributes)


AS_USUAL = Birth()

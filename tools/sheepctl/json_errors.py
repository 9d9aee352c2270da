"""Errors for programs: `{"error": {"code", "message", "retry", "holder"}}` under --json.

Always holds: standard output is one kind of thing. Where it carries a disk's data, or a command
has printed to it already, the error is the last line of standard error instead.
"""

from __future__ import annotations

import json
import sys
from argparse import Namespace
from typing import Any, TextIO

from sheepfs.core.errors import SheepError
from sheepfs.core.quoting import message

_DATA_GOES_TO = {"vdi_export": "file", "vdi_backup": "file", "metadata_export": "file"}
"""Command -> its argument that is `-` for standard output."""


class WatchedOutput:
    """Stands in for standard output, and knows whether anything was written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.is_used = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """See `TextIO`."""
        self.is_used = self.is_used or bool(text)
        return self._stream.write(text)

    def flush(self) -> None:
        """See `TextIO`."""
        self._stream.flush()


def streams_data(arguments: Namespace) -> bool:
    """Return whether the command sends data, not JSON, to standard output."""
    if arguments.function == "inspect":
        return arguments.dump is not None and arguments.out == "-"
    return getattr(arguments, _DATA_GOES_TO.get(arguments.function, ""), None) == "-"


def error_content(error: SheepError) -> dict[str, Any]:
    """Return the JSON object of an error."""
    facts = {
        "code": error.code,
        "message": message(error),
        "retry": error.retry,
        "holder": error.holder,
    }
    return {"error": facts}


def print_error(error: SheepError, *, output_is_used: bool = False) -> None:
    """Print an error as one line of JSON."""
    print(json.dumps(error_content(error)), file=sys.stderr if output_is_used else sys.stdout)

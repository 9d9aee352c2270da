"""What a doubtful disk refuses (docs/internals/restore.md). Pure."""

from __future__ import annotations

from sheepfs.core.errors import TerminalError
from sheepfs.core.quoting import quoted
from sheepfs.core.records import VdiRecord

ADOPT = "sheepctl metadata adopt"
FOUND = "found-"


def found_name(map_layer: int) -> str:
    """Return the tag, or the name without `.raw`, that an adoption gives to a later map."""
    return f"{FOUND}{map_layer:x}"


def keep_command(disk: str) -> str:
    """Return the command which decides that a disk has the right contents."""
    return f"{ADOPT} --keep{'=' if disk.startswith('-') else ' '}{quoted(disk)}"


def swap_command(disk: str, found: str) -> str:
    """Return the command that gives a disk the contents of a found disk or snapshot."""
    return f"{ADOPT} --swap {quoted(disk)} {quoted(found)}"


def check_not_doubtful(name: str, record: VdiRecord) -> None:
    """Raise TerminalError if a disk must be neither changed nor backed up."""
    if record.doubt:
        raise TerminalError(
            f"disk {name!r} is doubtful, so it is neither changed nor backed up: {record.doubt}."
            f" `{ADOPT}` lists what was found. Then decide with"
            f" `{swap_command(name, 'FOUND')}` or `{keep_command(name)}`"
        )

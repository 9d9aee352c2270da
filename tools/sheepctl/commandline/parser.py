"""The whole command line of sheepctl."""

from __future__ import annotations

import argparse
from collections.abc import Container, Iterator, Sequence
from functools import cache

from sheepctl.commandline import (
    alert,
    backup,
    cluster,
    cold,
    completion,
    console,
    drive,
    ebs,
    events,
    host,
    identity,
    inspect,
    join,
    leave,
    man,
    metadata,
    node,
    object,
    quickstart,
    quota,
    report,
    rescue,
    schedule,
    scrub,
    settings,
    snapshot,
    status,
    top,
    trash,
    units,
    vdi,
    vm,
)
from sheepctl.commandline.command import where
from sheepctl.commandline.command_parser import CommandParser
from sheepfs.runtime.service import add_version

AREAS = (
    *(quickstart, status, cluster, join, leave, host, drive, node, scrub, top, events),
    *(vdi, object, snapshot, trash, quota, cold, backup, schedule, vm, alert, settings),
    *(console, ebs, identity, metadata, inspect, rescue, report, units, completion, man),
)
DESCRIPTION = "Administer a sheepfs cluster. Add --help to any command to see its examples."
EPILOG = """\
environment:
  Unless SHEEPFS_ETCD is set, /etc/default/sheepfs sets these three variables.

manual:
  The Debian packages install it in /usr/share/doc/sheepctl/docs.

exit status:
  0: done   1: failed, or found a problem   2: wrong usage   130: interrupted
"""


def build_parser(words: Container[str] = ()) -> CommandParser:
    """Return the whole command line; if `words` name areas, the others stay empty, to save time."""
    parser = CommandParser(
        _summaries,
        prog="sheepctl",
        usage="%(prog)s [OPTIONS] COMMAND ...",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[where(defaults=True)],
    )
    add_version(parser)
    commands = parser.add_commands(dest="area")
    areas = [module.AREA for module in AREAS]
    named = [area for area in areas if area.is_among(words)] or areas
    for area in areas:
        area.add_to(commands, is_empty=area not in named)
    return parser


@cache
def _summaries() -> dict[str, str]:
    return {words: summary for module in AREAS for words, summary in module.AREA.summaries()}


def parse(parser: CommandParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse like `parse_args`, but let options stand before and between a command's `names`."""
    arguments, rest = parser.parse_known_args(words)
    takes_names = isinstance(getattr(arguments, "names", None), list)
    if takes_names and not any(word.startswith("-") for word in rest):
        arguments.names = [*arguments.names, *rest]
    elif _is_late_tag(arguments, rest):
        arguments.tag = rest[-1]
    elif rest:
        chosen = (
            each for each in _all(parser) if each.get_default("function") == arguments.function
        )
        next(chosen).refuse(rest)
    return arguments


def _all(parser: CommandParser) -> Iterator[CommandParser]:
    yield parser
    for command in parser.commands.values():
        yield from _all(command)


def _is_late_tag(arguments: argparse.Namespace, rest: Sequence[str]) -> bool:
    """In `vdi rollback vm1 --json daily`, argparse gives up on the optional tag at the option."""
    lacks_tag = getattr(arguments, "verb", "") == "rollback" and arguments.tag is None
    is_one = len(rest) == 1 + ("--" in rest)
    return lacks_tag and is_one and not rest[-1].startswith("-")

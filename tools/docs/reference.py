"""Write the manual's reference of commands and settings from the code.

The page is made from the parsers' arguments, not from `format_help`, whose layout differs between
versions of Python.
"""

import re
import textwrap
from argparse import PARSER, SUPPRESS, Action, ArgumentParser
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from sheepctl.commandline.command_parser import CommandParser
from sheepctl.commandline.man import PROGRAMS, parser_of
from sheepctl.commandline.outline import DUPLICATES

PAGE = Path(__file__).parents[2] / "docs/reference/commands.md"
INTRODUCTION = """\
# Commands

<!-- Do not edit this page: `tools/manual reference` writes it from the code. -->

This page lists every program, command and option. `--help` and the man pages have the same text.
[Sizes, times and addresses](values.md) explains how to write values, and [Settings](settings.md)
lists the settings of the cluster and of each host."""
ABOUT_COMMON_OPTIONS = """\
## Common options

Many commands have these options. Each command's section names those that it takes."""
COMMON_FROM = 5
"""An option is explained only once if this many commands have it with the same meaning."""

Row = tuple[str, str]


def page() -> str:
    """Return the reference as Markdown."""
    parsers = {program.name: parser_of(program) for program in PROGRAMS}
    common = _common_options(parsers.values())
    blocks = [
        INTRODUCTION,
        _table("program", [(_link(program.name), program.summary) for program in PROGRAMS]),
        ABOUT_COMMON_OPTIONS,
        _table("option", sorted(common, key=lambda row: row[0].lstrip("`-"))),
    ]
    for name, parser in parsers.items():
        blocks += _command(name, parser, {"help"}, common)
    return "\n\n".join(filter(None, blocks)) + "\n"


def _common_options(parsers: Iterable[ArgumentParser]) -> list[Row]:
    """Return the rows of the common options. One with several meanings has its usual one here."""
    counts = Counter(row for parser in parsers for row in _all_rows(parser, {"help"}))
    meanings: dict[str, str] = {}
    for (form, meaning), count in counts.most_common():
        if form.startswith("`-") and count >= COMMON_FROM:
            meanings.setdefault(form, meaning)
    return list(meanings.items())


def _all_rows(parser: ArgumentParser, inherited: Collection[str]) -> Iterator[Row]:
    """Yield a row for each argument of a command and of its subcommands."""
    own = _own_actions(parser, inherited)
    yield from map(_row, own)
    if isinstance(parser, CommandParser) and parser.commands:
        for name in parser.advertised():
            yield from _all_rows(parser.commands[name], {*inherited, *(each.dest for each in own)})


def _own_actions(parser: ArgumentParser, inherited: Collection[str]) -> list[Action]:
    return [
        action
        for action in parser._actions
        if action.nargs != PARSER and action.help != SUPPRESS and action.dest not in inherited
    ]


def _command(
    name: str, parser: ArgumentParser, inherited: Collection[str], common: Collection[Row]
) -> Iterator[str]:
    """Yield the blocks of a command and its subcommands, without the options of its parents."""
    own = _own_actions(parser, inherited)
    is_group = isinstance(parser, CommandParser) and parser.commands
    # A group's options hold for all its commands, so they are explained in place.
    only_named = [] if is_group else [action for action in own if _row(action) in common]
    yield f"{'#' * (len(name.split()) + 1)} {name}"
    yield _verbatim(parser.description)
    yield _table("argument", [_row(action) for action in own if action not in only_named])
    if only_named:
        names = ", ".join(f"`{action.option_strings[-1]}`" for action in only_named)
        yield f"[Common options](#common-options): {names}"
    yield _verbatim(parser.epilog)
    if isinstance(parser, CommandParser) and parser.commands:
        yield from _group(parser, {*inherited, *(action.dest for action in own)}, common)


def _group(
    group: CommandParser, inherited: Collection[str], common: Collection[Row]
) -> Iterator[str]:
    """Yield the links to a group's commands, and those commands."""
    is_program = " " not in group.prog
    if is_program:
        yield _verbatim(group.examples)
    for heading, names in group.sections().items():
        if is_program:
            rows = [(_names(group, name), _escape(group.commands[name].summary)) for name in names]
            yield _table(heading, rows)
        else:
            # Each command's own section follows, with its summary and its examples.
            yield f"{heading.capitalize()}: {', '.join(_names(group, name) for name in names)}"
    for command in (group.commands[name] for name in group.duplicates()):
        yield f"`{command.prog}` works like {_link(f'sheepctl {DUPLICATES[command.path]}')}."
    for name in group.advertised():
        yield from _command(group.commands[name].prog, group.commands[name], inherited, common)


def _names(group: CommandParser, name: str) -> str:
    """Return a link to a subcommand, and its aliases."""
    parser = group.commands[name]
    _, *aliases = (f"`{word}`" for word, other in group.commands.items() if other is parser)
    return " or ".join([_link(parser.prog, name), *aliases])


def _row(action: Action) -> Row:
    return f"`{_form(action)}`", _meaning(action)


def _form(action: Action) -> str:
    """Return how an argument is typed, as in `--data DIR…`."""
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
    value = action.metavar or choices or action.dest.upper()
    forms: dict[object, str] = {0: "", "?": f"[{value}]", "*": f"[{value}…]", "+": f"{value}…"}
    return f"{', '.join(action.option_strings)} {forms.get(action.nargs, value)}".strip()


def _meaning(action: Action) -> str:
    text = " ".join(((action.help or "") % vars(action)).split())
    if action.required and action.option_strings:
        text += " (required)"
    return _escape(text)


def _escape(text: str) -> str:
    """Escape what Markdown would interpret, except in code spans."""
    return re.sub(r"(`.*?`)|[*<|]", lambda found: found[1] or f"&#{ord(found[0])};", text)


def _link(name: str, text: str = "") -> str:
    return f"[{text or name}](#{name.replace(' ', '-')})"


def _verbatim(text: str | None) -> str:
    return f"```text\n{textwrap.dedent(text).strip()}\n```" if text else ""


def _table(subject: str, rows: list[Row]) -> str:
    lines = [(subject, "meaning"), ("---", "---"), *rows] if rows else []
    # In a table, a bar would end the cell even inside a code span.
    return "\n".join(f"| {first.replace('|', ' or ')} | {second} |" for first, second in lines)


if __name__ == "__main__":
    PAGE.write_text(page())

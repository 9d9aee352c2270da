"""Write the manual's reference of commands and settings from the code.

The page is made from the parsers' arguments, not from `format_help`, whose layout differs between
versions of Python.
"""

import re
import textwrap
from argparse import PARSER, SUPPRESS, Action, ArgumentParser
from collections.abc import Collection, Iterator
from pathlib import Path

from sheepctl.commandline.command_parser import CommandParser
from sheepctl.commandline.man import PROGRAMS, parser_of
from sheepctl.commandline.outline import DUPLICATES
from sheepfs.runtime.host_settings import SETTINGS

PAGE = Path(__file__).parents[2] / "docs/reference/commands.md"
INTRODUCTION = """\
# Commands and settings

<!-- Do not edit this page: `tools/manual reference` writes it from the code. -->

This page lists every program, command, option and host setting. `--help` and the man pages have
the same text. [Sizes, times and addresses](values.md) explains how to write values."""
ABOUT_SETTINGS = """\
## Host settings

These variables go into `/etc/default/sheepfs`. [Settings](settings.md) describes the file, and how
to apply a change. [sheepctl settings](#sheepctl-settings) lists those of the whole cluster."""


def page() -> str:
    """Return the reference as Markdown."""
    blocks = [
        INTRODUCTION,
        _table("program", [(_link(program.name), program.summary) for program in PROGRAMS]),
        ABOUT_SETTINGS,
        _table("setting", [(f"`{name}`", setting.meaning) for name, setting in SETTINGS.items()]),
    ]
    for program in PROGRAMS:
        blocks += _command(program.name, parser_of(program), inherited={"help"})
    return "\n\n".join(filter(None, blocks)) + "\n"


def _command(name: str, parser: ArgumentParser, inherited: Collection[str]) -> Iterator[str]:
    """Yield the blocks of a command and its subcommands, without the options of its parents."""
    own = [
        action
        for action in parser._actions
        if action.nargs != PARSER and action.help != SUPPRESS and action.dest not in inherited
    ]
    yield f"{'#' * (len(name.split()) + 1)} {name}"
    yield _verbatim(parser.description)
    yield _table("argument", [(f"`{_form(action)}`", _meaning(action)) for action in own])
    yield _verbatim(parser.epilog)
    if isinstance(parser, CommandParser) and parser.commands:
        yield from _group(parser, {*inherited, *(action.dest for action in own)})


def _group(group: CommandParser, inherited: Collection[str]) -> Iterator[str]:
    """Yield a group's examples, a table for each section of its help, and its commands."""
    yield _verbatim(group.examples)
    for heading, names in group.sections().items():
        yield _table(heading, [_summary(group, name) for name in names])
    duplicates = [group.commands[name] for name in group.duplicates()]
    rows = [(_link(each.prog), _link(f"sheepctl {DUPLICATES[each.path]}")) for each in duplicates]
    yield _table("other spellings", rows)
    for name in (*group.advertised(), *group.duplicates()):
        yield from _command(group.commands[name].prog, group.commands[name], inherited)


def _summary(group: CommandParser, name: str) -> tuple[str, str]:
    """Return a subcommand's row: a link to it, its aliases, and what it does."""
    parser = group.commands[name]
    _, *aliases = (f"`{word}`" for word, other in group.commands.items() if other is parser)
    return ", or ".join([_link(parser.prog), *aliases]), _escape(parser.summary)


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


def _link(name: str) -> str:
    return f"[{name}](#{name.replace(' ', '-')})"


def _verbatim(text: str | None) -> str:
    return f"```text\n{textwrap.dedent(text).strip()}\n```" if text else ""


def _table(subject: str, rows: list[tuple[str, str]]) -> str:
    lines = [(subject, "meaning"), ("---", "---"), *rows] if rows else []
    # In a table, a bar would end the cell even inside a code span.
    return "\n".join(f"| {first.replace('|', ' or ')} | {second} |" for first, second in lines)


if __name__ == "__main__":
    PAGE.write_text(page())

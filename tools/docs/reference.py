"""Write the manual's reference of commands and settings from the code.

The page is made from the parsers' arguments, not from `format_help`, whose layout differs between
versions of Python.
"""

import re
import textwrap
from argparse import SUPPRESS, Action, ArgumentParser, _SubParsersAction
from collections.abc import Collection, Iterator
from pathlib import Path

from sheepctl.commandline.man import PROGRAMS, parser_of
from sheepfs.host_settings import SETTINGS

PAGE = Path(__file__).parents[2] / "docs/reference/commands.md"
INTRODUCTION = """\
# Commands and settings

<!-- Do not edit this page: `tools/manual reference` writes it from the code. -->

This page lists every program, command, option and host setting. `--help` and the man pages have
the same text. [Sizes, times and addresses](values.md) explains how to write values."""
ABOUT_SETTINGS = """\
## Host settings

These variables go into `/etc/default/sheepfs`. [Settings](settings.md) describes the file, and how
to apply a change. Settings of the whole cluster are options of the `sheepctl` commands below."""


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
    groups = [action for action in parser._actions if isinstance(action, _SubParsersAction)]
    own = [
        action
        for action in parser._actions
        if action not in groups and action.help != SUPPRESS and action.dest not in inherited
    ]
    yield f"{'#' * (len(name.split()) + 1)} {name}"
    yield _verbatim(parser.description)
    yield _table("argument", [(f"`{_form(action)}`", _meaning(action)) for action in own])
    yield _verbatim(parser.epilog)
    for group in groups:
        listed = group._choices_actions
        yield _table("command", [_summary(name, group, choice) for choice in listed])
        shared = {*inherited, *(action.dest for action in own)}
        for choice in listed:
            yield from _command(f"{name} {choice.dest}", group.choices[choice.dest], shared)


def _summary(
    parent: str, group: "_SubParsersAction[ArgumentParser]", choice: Action
) -> tuple[str, str]:
    """Return a subcommand's row: a link to it, its aliases, and what it does."""
    parser = group.choices[choice.dest]
    _, *aliases = (f"`{word}`" for word, other in group.choices.items() if other is parser)
    return ", or ".join([_link(f"{parent} {choice.dest}"), *aliases]), _meaning(choice)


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
    # Escape what Markdown would interpret, except in code spans.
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

"""The parser of sheepctl and of each command: help in sections, and suggestions for typos.

The outline and the suggestions are imported late, because a command that runs needs neither.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from textwrap import fill, indent
from typing import Any, NoReturn

from sheepfs.core.quoting import excerpt
from sheepfs.runtime.service import Parser

WIDTH = 79
"""Columns of a list of commands."""


class CommandParser(Parser):
    """The parser of a command, or of a group of commands.

    Args:
        summaries: returns the summary of every command by its words, such as `vdi create`. It also
            knows the commands whose parsers were not built.
    """

    def __init__(self, summaries: Callable[[], Mapping[str, str]], **options: Any) -> None:
        super().__init__(**options)
        self._summaries = summaries
        self.commands: Mapping[str, CommandParser] = {}
        """The parsers of a group's commands, by all their spellings."""

    @property
    def path(self) -> str:
        """Its words after `sheepctl`."""
        return self.prog.partition(" ")[2]

    @property
    def summary(self) -> str:
        """Its line in the help of its group."""
        return self._summaries()[self.path]

    @property
    def examples(self) -> str:
        """The examples of a group, with their heading."""
        from sheepctl.commandline.outline import OUTLINES

        heading = "examples" if self.path else "usual jobs"
        return f"{heading}:\n{indent(OUTLINES[self.path].examples, '  ')}"

    def add_commands(self, dest: str) -> argparse._SubParsersAction[CommandParser]:
        """Make it a group. Parsing stores the command's name as `dest`."""
        child: Any = partial(CommandParser, self._summaries)
        action: argparse._SubParsersAction[CommandParser] = self.add_subparsers(
            dest=dest, metavar="COMMAND", required=True, prog=self.prog, parser_class=child
        )
        self.commands = action.choices
        return action

    def duplicates(self) -> list[str]:
        """Return the names of the commands whose job is advertised under another spelling."""
        from sheepctl.commandline.outline import DUPLICATES

        return [name for name, command in self.commands.items() if command.path in DUPLICATES]

    def sections(self) -> dict[str, list[str]]:
        """Return the names of a group's advertised commands, by heading.

        A command that the outline lacks ends the first section, so that users still find it.
        """
        from sheepctl.commandline.outline import OUTLINES

        sections = dict(OUTLINES[self.path].sections)
        placed = set(self.duplicates()).union(*sections.values())
        names = dict.fromkeys(command.prog.split()[-1] for command in self.commands.values())
        first = next(iter(sections))
        sections[first] = [*sections[first], *(name for name in names if name not in placed)]
        return sections

    def advertised(self) -> list[str]:
        """Return the names of a group's advertised commands, in the order of its help."""
        return [name for names in self.sections().values() for name in names]

    def format_help(self) -> str:
        """Return the help; that of a group has examples, and its commands in sections."""
        if not self.commands:
            return super().format_help()
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, self._actions, ())
        formatter.add_text(self.description)
        formatter.add_text(self.examples)
        summaries = {name: self.commands[name].summary for name in self.advertised()}
        column = max(map(len, summaries))
        for heading, names in self.sections().items():
            rows = [_row(name.ljust(column), summaries[name]) for name in names]
            formatter.add_text("\n".join([f"{heading}:", *rows]))
        formatter.start_section("options")
        formatter.add_arguments(action for action in self._actions if action.option_strings)
        formatter.end_section()
        formatter.add_text(self.epilog)
        return formatter.format_help()

    def error(self, message: str) -> NoReturn:
        """Exit with 2. A group's usage names no command, so say where they are listed."""
        hint = f"\n`{self.prog} --help` lists the commands." if self.commands else ""
        super().error(message + hint)

    def refuse(self, words: list[str]) -> NoReturn:
        """Exit with 2, because the command does not take these words."""
        from sheepctl.commandline.suggestions import similar_options

        options = [
            option
            for action in self._actions
            if action.help != argparse.SUPPRESS
            for option in action.option_strings
        ]
        message = f"unrecognized arguments: {' '.join(words)}"
        if meant := similar_options(words, options):
            message += f"\nDid you mean {' and '.join(meant)}?"
        self.error(message)

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        # argparse would list all choices, and has no public hook for that message.
        if action.choices is self.commands and value not in self.commands:
            self.error(self._no_such_command(value))
        super()._check_value(action, value)

    def _no_such_command(self, word: str) -> str:
        from sheepctl.commandline.suggestions import similar_commands

        lines = [f"there is no command {excerpt(word)}"]
        if meant := similar_commands(self.path, word):
            summaries, column = self._summaries(), max(map(len, meant))
            lines.append("Did you mean this?" if len(meant) == 1 else "Did you mean one of these?")
            lines += [_row(f"sheepctl {path:<{column}}", summaries[path]) for path in meant]
        return "\n".join(lines)


def _row(name: str, summary: str) -> str:
    start = f"  {name}  "
    return fill(summary, WIDTH, initial_indent=start, subsequent_indent=" " * len(start))

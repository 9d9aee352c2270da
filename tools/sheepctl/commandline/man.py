"""`sheepctl man`: man pages generated from --help.

argparse-manpage would drop the examples of the commands and break their lines.
Source: man-pages(7), groff_man(7).
"""

from __future__ import annotations

import argparse
import importlib
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepctl.commandline.command import Argument, Command, files
from sheepctl.commandline.command_parser import CommandParser
from sheepfs import __version__

WIDTH = 72
"""Columns of text: man indents it, and terminals have 80."""

AREA = Command(
    "man",
    """
    Write the man pages of all programs.

      sheepctl man /usr/local/share/man/man1    then: man sheepctl
      sheepctl man /tmp && man /tmp/sheepctl.1

    The programs are sheepctl, sheepfs, sheepfs-storaged, sheepfs-ebs,
    sheepfs-console, sheepfs-csi and sheep-cp.
    """,
    Argument(
        "directory",
        metavar="DIR",
        nargs="?",
        default="man",
        help="created if it does not exist (default: man)",
        completer=files,
    ),
    asks_cluster=False,
    has_json=False,
)


class Program(NamedTuple):
    """A program: where its parser is, and its summary for the NAME section."""

    name: str
    module: str
    function: str
    summary: str


# Given as strings, so that other commands do not import the mount's or the daemon's modules.
PROGRAMS = (
    Program("sheepctl", "sheepctl.commandline.parser", "build_parser", "administer a cluster"),
    Program("sheepfs", "sheepfs.mount.__main__", "_parser", "mount a cluster's virtual disks"),
    Program("sheepfs-storaged", "storaged.__main__", "build_parser", "store virtual disks"),
    Program("sheepfs-ebs", "ebs.__main__", "build_parser", "serve the API of Amazon EBS"),
    Program("sheepfs-console", "console.__main__", "build_parser", "show a cluster in the browser"),
    Program("sheepfs-csi", "sheepfs_csi.__main__", "build_parser", "serve disks to Kubernetes"),
    Program("sheep-cp", "sheepctl.sheep_cp", "parser", "copy virtual disks"),
)


def parser_of(program: Program) -> argparse.ArgumentParser:
    """Return a program's command line."""
    found = getattr(importlib.import_module(program.module), program.function)()
    assert isinstance(found, argparse.ArgumentParser)
    return found


def escape(text: str) -> str:
    """Escape text so that troff interprets none of it."""
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq")
    text = text.replace("`", "\\(ga").replace("^", "\\(ha").replace("~", "\\(ti")
    text = text.replace('"', "\\(dq").replace("…", "...")
    return "\n".join("\\&" + line if line.startswith(".") else line for line in text.split("\n"))


def page(program: Program, parser: argparse.ArgumentParser) -> str:
    """Return the man page of a program."""
    others = ", ".join(f"{other.name}(1)" for other in PROGRAMS if other.name != program.name)
    lines = [
        f'.TH {escape(program.name.upper())} 1 "" "sheepfs {escape(__version__)}" "sheepfs"',
        ".SH NAME",
        f"{escape(program.name)} \\- {escape(program.summary)}",
        *_sections(_help(parser)),
    ]
    for number, command in enumerate(_commands(parser)):
        lines += [".SH COMMANDS"] * (number == 0)
        lines += [f".SS {escape(command.prog)}", ".EX", escape(_help(command)), ".EE"]
    return "\n".join([*lines, ".SH SEE ALSO", escape(others)]) + "\n"


def write_pages(directory: str) -> int:
    """Write the pages of all programs; returns the exit code."""
    where = Path(directory)
    where.mkdir(parents=True, exist_ok=True)
    for program in PROGRAMS:
        path = where / f"{program.name}.1"
        path.write_text(page(program, parser_of(program)))
        print(path)
    return 0


def _help(parser: argparse.ArgumentParser) -> str:
    narrow = partial(parser.formatter_class, width=WIDTH)  # type: ignore[call-arg]
    parser.formatter_class = narrow
    return parser.format_help().strip()


def _sections(text: str) -> Iterator[str]:
    """Yield the help verbatim; lines like `options:` become headings."""
    usage, _, rest = text.partition("\n\n")
    yield f".SH SYNOPSIS\n.EX\n{escape(usage.removeprefix('usage: '))}\n.EE\n.SH DESCRIPTION\n.EX"
    for line in rest.split("\n"):
        heading = re.fullmatch(r"(\w[\w ]*):", line)
        yield f".EE\n.SH {heading[1].upper()}\n.EX" if heading else escape(line)
    yield ".EE"


def _commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield each group and command once, in the order of the help."""
    if isinstance(parser, CommandParser) and parser.commands:
        for name in (*parser.advertised(), *parser.duplicates()):
            yield parser.commands[name]
            yield from _commands(parser.commands[name])

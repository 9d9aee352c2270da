"""What sheepctl prints: rich tables for people, JSON for programs."""

from __future__ import annotations

import codecs
import io
import json
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from sheepctl.wrapping import wrap
from sheepfs.admin.base.text import message, printable
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.runtime.host_settings import BYTE_ORDER_MARK
from sheepfs.runtime.units import format_size

COLOURS = {"ok": "green", "degraded": "yellow", "down": "red", "failed": "red", "active": "green"}
_COLUMN_GAP = 3


def print_json(content: Any, *, in_one_line: bool = False) -> None:
    """Print JSON; keys keep their order."""
    json.dump(content, sys.stdout, indent=None if in_one_line else 2)
    sys.stdout.write("\n")


def answer(arguments: Namespace, content: Any, *lines: str) -> int:
    """Print what a command did: `content` with --json, else lines. Returns exit code 0."""
    if arguments.json:
        print_json(content)
    else:
        for line in lines:
            print(printable(line))
    return 0


def say(text: str) -> None:
    """Tell the user something that is not an error."""
    complain(f"note: {text}")


def complain(error: object) -> None:
    """Print an error. It may quote a file or etcd, so it is escaped and limited in length."""
    print(f"sheepctl: {message(error)}", file=sys.stderr)


@contextmanager
def report_done_on_error(lines: Sequence[str]) -> Iterator[None]:
    """If the block fails, print what was already done: the final answer will not be printed."""
    try:
        yield
    except SheepError:
        for line in lines:
            say(line)
        raise


def confirm(question: str, otherwise: str) -> None:
    """Ask the user for confirmation.

    Args:
        otherwise: the error message without confirmation.

    Raises:
        UsageError: standard input is not a terminal.
        TerminalError: the answer was no.
    """
    if not sys.stdin.isatty():
        raise UsageError(f"{otherwise}: add --yes to run without a terminal")
    print("\n" + "\n".join(map(printable, question.split("\n"))))
    if input("Type yes to do it: ").strip() != "yes":
        raise TerminalError(otherwise)


def read_secret(question: str) -> str:
    """Read a secret from standard input; on a terminal, prompt without echo."""
    if sys.stdin.isatty():
        from getpass import getpass

        return getpass(question).strip()
    try:
        return _first_line().removeprefix(BYTE_ORDER_MARK).strip()
    except UnicodeDecodeError:
        raise UsageError("standard input is not text: save the file as UTF-8") from None


def _first_line() -> str:
    """Read a line of standard input, which may be a file that Windows has saved as UTF-16."""
    if not isinstance(sys.stdin, io.TextIOWrapper):
        return str(sys.stdin.readline())
    line = bytes(sys.stdin.buffer.readline())
    if line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        line += bytes(sys.stdin.buffer.read())
        return line.decode("utf-16").partition("\n")[0]
    return line.removeprefix(codecs.BOM_UTF8).decode(sys.stdin.encoding)


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[object]], width: int | None = None
) -> None:
    """Print a table; columns whose title starts with `>` are right-aligned.

    Cells are wrapped so that it fits `width` columns. Without that, only on a terminal.
    """
    from rich.box import SIMPLE_HEAD
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for column in columns:
        justify = "right" if column.startswith(">") else "left"
        table.add_column(column.lstrip(">"), justify=justify, overflow="fold")  # type: ignore[arg-type]
    for row in rows:
        table.add_row(
            *(Text(printable(str(cell)), style=COLOURS.get(str(cell), "")) for cell in row)
        )
    Console(width=width or (None if sys.stdout.isatty() else 500)).print(table)


def table_width(columns: Mapping[str, Sequence[object]]) -> int:
    """Return the width that `print_table` needs for these titles and the cells below them."""
    from rich.cells import cell_len

    widths = [
        max(cell_len(printable(str(cell))) for cell in (title.lstrip(">"), *cells))
        for title, cells in columns.items()
    ]
    return sum(widths) + _COLUMN_GAP * (len(widths) - 1)


def print_list(
    arguments: Namespace,
    items: Sequence[dict[str, Any]],
    key: str | None,
    if_empty: str,
    columns: Sequence[str],
    row: Callable[[dict[str, Any]], Sequence[object]],
) -> int:
    """Print a list: JSON, only `key` of each item, or a table. Returns exit code 0."""
    if arguments.json:
        print_json(items)
    elif key:
        for item in items:
            print(printable(str(item[key])))
    elif items:
        print_table(columns, map(row, items))
    else:
        print(message(if_empty))
    return 0


def print_facts(facts: Iterable[tuple[str, object]], width: int | None = None) -> None:
    """Print one fact a line, aligned. A value that does not fit `width` columns is wrapped."""
    rows = [(printable(name), printable(str(value))) for name, value in facts]
    indent = max(len(name) for name, _ in rows) + 2
    for name, value in rows:
        lines = [value] if width is None else wrap(value, width - indent)
        print(name.ljust(indent) + ("\n" + " " * indent).join(lines))


def print_verdict(verdict: str, reasons: Sequence[str]) -> None:
    """Print the health in one line: the verdict, then why."""
    from rich.console import Console
    from rich.text import Text

    line = Text("health: ").append(verdict, style=f"bold {COLOURS.get(verdict, '')}".strip())
    if reasons:
        line.append(" (" + printable("; ".join(reasons)) + ")")
    Console(soft_wrap=True).print(line)


def or_dash(value: object) -> object:
    """Return a value for a table cell; a dash if it is missing."""
    return "-" if value is None else value


def size_or_dash(value: object) -> str:
    """Format a size; a dash if it is missing."""
    return format_size(value) if isinstance(value, int | float) else "-"

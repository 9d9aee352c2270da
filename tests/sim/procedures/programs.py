"""What the simulated programs share: their command lines, and how they fail."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class ExitError(Exception):
    """The program ends with a message and an exit code."""

    def __init__(self, message: str, code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class NotSimulatedError(BaseException):
    """The simulation lacks a program or an option. No handler of the product may swallow this."""


class Line(NamedTuple):
    """A command line without the program's name.

    Attributes:
        options: by name. A flag has an empty value.
    """

    words: list[str]
    options: dict[str, str]


def parse(arguments: Sequence[str], known: str) -> Line:
    """Split a command line. In `known`, a colon follows an option whose value is the next word."""
    line, rest = Line([], {}), iter(arguments)
    for word in rest:
        name, _, value = word.partition("=")
        if word == "--":
            line.words.extend(rest)
        elif word == "-" or not word.startswith("-"):
            line.words.append(word)
        elif f"{name}:" in known.split():
            line.options[name] = value or next(rest)
        elif name in known.split():
            line.options[name] = value
        else:
            raise NotSimulatedError(f"the option {name} in {' '.join(arguments)}")
    return line

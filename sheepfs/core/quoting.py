"""Untrusted text in messages: escaped for the terminal, quoted for the shell, cut to length."""

from __future__ import annotations

import shlex

MAX_MESSAGE = 4000
"""Characters: room for the longest names, twice, and the advice."""


def printable(text: str) -> str:
    """Escape what a terminal would act on or hide, line ends included."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def excerpt(value: object, limit: int = 60) -> str:
    """Return the `repr` of a value from a file or a user, cut to `limit` characters."""
    shown = repr(value[: limit + 1] if isinstance(value, str | bytes) else value)
    return printable(shown if len(shown) <= limit else shown[:limit] + "…")


def cause(error: BaseException) -> str:
    """Describe a parser's error briefly; its `repr` may hold the whole input."""
    return printable(f"{type(error).__name__}: {str(error)[:100]}")


def message(text: object) -> str:
    """Make an error or a note safe to print: printable lines, without the middle if too long."""
    whole = str(text)
    if len(whole) > MAX_MESSAGE:
        whole = f"{whole[: MAX_MESSAGE // 2]} … {whole[-MAX_MESSAGE // 4 :]}"
    return "\n".join(map(printable, whole.split("\n")))


def quoted(word: object) -> str:
    """Quote a name or path so that a shell passes it on as one unchanged argument."""
    text = str(word)
    if text.isprintable():
        return shlex.quote(text)
    # surrogateescape: the bytes of a file name that is not UTF-8.
    escaped = "".join(
        char
        if char.isprintable() and char not in "'\\"
        else "".join(f"\\x{byte:02x}" for byte in char.encode(errors=_errors_for(char)))
        for char in text
    )
    return f"$'{escaped}'"


def _errors_for(char: str) -> str:
    return "surrogateescape" if "\udc80" <= char <= "\udcff" else "surrogatepass"


def command(start: str, *names: object) -> str:
    """Return a command to paste: `command("sheepctl vdi unlock --force", name)`.

    Args:
        start: the program and all options, as they are typed.
        names: its positional arguments. `--` goes before them if one would pass for an option.
    """
    separator = ["--"] if any(str(name).startswith("-") for name in names) else []
    return " ".join([start, *separator, *map(quoted, names)])

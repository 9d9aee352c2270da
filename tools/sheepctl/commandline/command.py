"""Building blocks of sheepctl's command line.

A command consists of its verbatim help and its arguments. The function of the same name runs it:
`sheepctl vdi resize` is `vdi_resize` in sheepctl/commands/vdi.py.
Its place in the help of its group is in outline.py.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Container, Iterable, Iterator
from textwrap import dedent
from typing import Any, TypeAlias

from sheepctl.commandline.command_parser import CommandParser
from sheepfs.core.errors import UsageError
from sheepfs.core.pools import ANY, DEVICE_CLASSES
from sheepfs.runtime import service

Completer: TypeAlias = Callable[..., Iterable[str]]
Commands: TypeAlias = "argparse._SubParsersAction[CommandParser]"


def existing(*lists: str) -> Completer:
    """Return a completer for the names that these sheepctl commands print."""

    def complete(parsed_args: argparse.Namespace, **_: Any) -> list[str]:
        # Imported late: only completion needs it.
        import subprocess

        etcd, cluster = service.find_cluster(parsed_args.etcd, parsed_args.cluster)
        where = ["--etcd", etcd, "--cluster", cluster]
        if identity := service.find_identity(parsed_args.identity):
            where += ["--identity", str(identity)]
        return [
            name
            for line in lists
            for name in subprocess.run(
                ["sheepctl", *line.split(), *where], capture_output=True, text=True, check=False
            ).stdout.splitlines()
        ]

    return complete


def files(prefix: str, **_: Any) -> Iterable[str]:
    """Complete names of files."""
    from argcomplete.completers import FilesCompleter

    return FilesCompleter()(prefix)


VDIS = existing("vdi list --names")
SNAPSHOTS = existing("snapshot list --names")
VDIS_AND_SNAPSHOTS = existing("vdi list --names", "snapshot list --names")
NODES = existing("node list --ids")


class Argument:
    """An argument or option: the parameters of argparse's `add_argument`, and a completer.

    `generation`: for an option that joins a released command, one more than its highest so far.
    Abbreviations then keep their meaning.
    """

    def __init__(
        self, *names: str, completer: Completer | None = None, generation: int = 0, **options: Any
    ) -> None:
        self._names = names
        self._completer = completer
        self._generation = generation
        self._options = options

    def add_to(self, parser: argparse.ArgumentParser) -> None:
        """Add it to a command."""
        action = parser.add_argument(*self._names, **self._options)
        service.added_in(self._generation, action)
        action.completer = self._completer  # type: ignore[attr-defined]


def flag(name: str, help: str, generation: int = 0) -> Argument:
    """Return a boolean option."""
    return Argument(name, action="store_true", help=help, generation=generation)


def class_option(default: str = "that of its folder") -> Argument:
    """Return the option that chooses the device class of a new disk."""
    return Argument(
        "--class",
        dest="device_class",
        choices=(*DEVICE_CLASSES, ANY),
        help=f"the kind of drives that store the new disk (default: {default})",
        generation=4,
    )


def vdi(help: str | None = None, **options: Any) -> Argument:
    """Return the argument that names a VDI."""
    return Argument("name", metavar="VDI", help=help, completer=VDIS, **options)


def snapshot(**options: Any) -> Argument:
    """Return the argument that names a snapshot."""
    return Argument("name", metavar="VDI@TAG", completer=SNAPSHOTS, **options)


def vdi_or_snapshot(dest: str = "name", help: str | None = None) -> Argument:
    """Return an argument that names either."""
    return Argument(dest, metavar="VDI[@TAG]", help=help, completer=VDIS_AND_SNAPSHOTS)


def data_directories(help: str) -> Argument:
    """Return the option that names data directories of stopped storage daemons."""
    several: dict[str, Any] = {"nargs": "+", "action": "extend", "default": []}
    return Argument("--data", metavar="DIR", help=help, completer=files, **several)


def seconds(minimum: float) -> Callable[[str], float]:
    """Return an argparse type for a time in seconds."""

    def parse(text: str) -> float:
        from sheepfs.runtime.units import parse_duration

        found = parse_duration(text, "time", unit="s")
        if not minimum <= found <= 86400:
            raise UsageError(f"{found:g} s: use {minimum:g} to 86400 seconds")
        return found

    return service.argument_type(parse)


def duration_in(unit: str) -> Callable[[str], float]:
    """Return an argparse type for a time in `unit` (`ms`, `s`, `d`), unless another is typed."""

    def parse(text: str) -> float:
        from sheepfs.runtime.units import parse_duration

        return round(parse_duration(text, "time", unit) / parse_duration("1", unit=unit), 9)

    return service.argument_type(parse)


@service.argument_type
def _integer(text: str) -> int:
    from sheepfs.runtime.units import MAX_INTEGER, parse_count

    # The command knows the range, and says it.
    return parse_count(text, least=-MAX_INTEGER)


WATCH = Argument(
    "--watch",
    metavar="SECONDS",
    type=seconds(0.5),
    nargs="?",
    const=2.0,
    help="repeat until Ctrl-C (every 2 s); with --json one line each time",
)


_SHORT_NAMES = {"list": ("ls",), "delete": ("rm",)}


class Command:
    """One command.

    Args:
        text: its help. The first line, a sentence, is its summary in the list of commands.
        aliases: former names.
        module: where its function is, if not in the module of its area.
        asks_cluster: it takes --etcd and --cluster.
        has_json: it takes --json.
        finds_cluster_itself: it also runs if this host's settings or certificate are broken.
    """

    def __init__(
        self,
        name: str,
        text: str,
        *arguments: Argument,
        aliases: tuple[str, ...] = (),
        module: str = "",
        asks_cluster: bool = True,
        has_json: bool = True,
        finds_cluster_itself: bool = False,
    ) -> None:
        self._name = name
        self._text = dedent(text).strip()
        self._has_json = has_json
        self._arguments = arguments + ((flag("--json", "print JSON"),) if has_json else ())
        self._aliases = aliases + _SHORT_NAMES.get(name, ())
        self._module = module
        self._needs_cluster = asks_cluster and not finds_cluster_itself
        self._parents: list[Any] = [where(defaults=False)] if asks_cluster else []

    @property
    def _summary(self) -> str:
        sentence = self._text.partition("\n")[0].removesuffix(".")
        return sentence[0].lower() + sentence[1:]

    def is_among(self, words: Container[str]) -> bool:
        """Return whether a command line names it."""
        return any(name in words for name in (self._name, *self._aliases))

    def summaries(self) -> Iterator[tuple[str, str]]:
        """Yield its name and its summary."""
        yield self._name, self._summary

    def add_to(self, commands: Commands, area: str = "", *, is_empty: bool = False) -> None:
        """Add it to an area, or at the top level. `is_empty`: without its arguments."""
        if is_empty:
            commands.add_parser(self._name, aliases=self._aliases, add_help=False)
            return
        parser = commands.add_parser(
            self._name,
            aliases=self._aliases,
            help=self._summary,
            description=self._text.replace("%", "%%"),
            formatter_class=argparse.RawDescriptionHelpFormatter,
            parents=self._parents,
        )
        parser.register("type", int, _integer)
        for argument in self._arguments:
            argument.add_to(parser)
        name = self._name.replace("-", "_")
        function = f"{area}_{name}" if area else name
        parser.set_defaults(
            module=self._module or area or self._name,
            function=function,
            asks_cluster=self._needs_cluster,
            **({} if self._has_json else {"json": False}),
        )


class Area:
    """A group of commands, like `sheepctl vdi`, or of groups, like `sheepctl ebs`.

    Args:
        aliases: other names that work, but are not advertised.
        epilog: the end of its help.
    """

    def __init__(
        self,
        name: str,
        summary: str,
        *commands: Command | Area,
        aliases: tuple[str, ...] = (),
        epilog: str | None = None,
    ) -> None:
        self._name = name
        self._summary = summary
        self._commands = commands
        self._aliases = aliases
        self._epilog = epilog

    def is_among(self, words: Container[str]) -> bool:
        """Return whether a command line names it."""
        return any(name in words for name in (self._name, *self._aliases))

    def summaries(self) -> Iterator[tuple[str, str]]:
        """Yield the words and the summary of the area itself, and of each command in it."""
        yield self._name, self._summary
        for command in self._commands:
            for words, summary in command.summaries():
                yield f"{self._name} {words}", summary

    def add_to(self, areas: Commands, area: str = "", *, is_empty: bool = False) -> None:
        """Add it to the command line, or to another area. `is_empty`: without its commands."""
        if is_empty:
            areas.add_parser(self._name, aliases=self._aliases, add_help=False)
            return
        parser = areas.add_parser(
            self._name,
            aliases=self._aliases,
            help=self._summary,
            usage="%(prog)s COMMAND ...",
            description=self._summary[0].upper() + self._summary[1:] + ".",
            epilog=self._epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        verbs = parser.add_commands(dest="verb")
        for command in self._commands:
            command.add_to(verbs, f"{area}_{self._name}" if area else self._name)


def where(defaults: bool) -> argparse.ArgumentParser:
    """Return the options that are accepted both before and after the command."""
    parser = argparse.ArgumentParser(add_help=False)
    service.add_cluster_options(parser, None if defaults else argparse.SUPPRESS)
    return parser

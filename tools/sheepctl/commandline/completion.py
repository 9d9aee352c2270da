"""`sheepctl completion`: argcomplete asks sheepctl itself what may follow, at each press of TAB."""

from __future__ import annotations

import argparse

from sheepctl.commandline.command import Argument, Command
from sheepctl.commandline.command_parser import CommandParser

AREA = Command(
    "completion",
    """
    Print a completion script for a shell.

      eval "$(sheepctl completion bash)"       in ~/.bashrc
      eval "$(sheepctl completion zsh)"        in ~/.zshrc, after compinit
      sheepctl completion fish | source        in ~/.config/fish/config.fish
    """,
    Argument("shell", choices=("bash", "zsh", "fish")),
    asks_cluster=False,
    has_json=False,
)


def script(shell: str) -> str:
    """Return the script for the shell's startup file."""
    from argcomplete import shellcode

    return shellcode(["sheepctl"], use_defaults=False, shell=shell)


def complete(parser: argparse.ArgumentParser) -> None:
    """Complete the line that the shell passes in the environment, and exit."""
    from argcomplete import CompletionFinder
    from argcomplete.completers import ChoicesCompleter

    class Finder(CompletionFinder):
        def collect_completions(
            self,
            active_parsers: list[argparse.ArgumentParser],
            parsed_args: argparse.Namespace,
            cword_prefix: str,
        ) -> list[str]:
            words = super().collect_completions(active_parsers, parsed_args, cword_prefix)
            return _advertised(active_parsers[-1], words)

    # Files are offered only where an argument is a file.
    Finder()(parser, always_complete_options=False, default_completer=ChoicesCompleter(()))


def _advertised(parser: argparse.ArgumentParser, words: list[str]) -> list[str]:
    """Of a group's commands, keep those that its help lists, in that order."""
    if not (isinstance(parser, CommandParser) and parser.commands):
        return words
    options = [word for word in words if word not in parser.commands]
    return [name for name in parser.advertised() if name in words] + options

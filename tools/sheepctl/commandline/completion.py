"""`sheepctl completion`: argcomplete asks sheepctl itself what may follow, at each press of TAB."""

from __future__ import annotations

import argparse

from sheepctl.commandline.command import Argument, Command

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
    from argcomplete import autocomplete
    from argcomplete.completers import ChoicesCompleter

    # Files are offered only where an argument is a file.
    autocomplete(parser, always_complete_options=False, default_completer=ChoicesCompleter(()))

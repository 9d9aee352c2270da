"""Administer a sheepfs cluster: the program `sheepctl`."""

from __future__ import annotations

import argparse
import gc
import io
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, NoReturn

from sheepctl.commandline.backup import uses_only_a_target
from sheepctl.commandline.parser import build_parser, parse
from sheepfs.core.errors import (
    SheepError,
    SnapshotProtectedError,
    UnreachableError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.runtime.service import find_cluster, find_identity, run_program

if TYPE_CHECKING:
    from sheephost.machine.machine import Machine


def _blame_certificate() -> None:
    """Say so if this program's certificate has expired: etcd then seems not to answer."""
    from sheepfs.net.transport import TCP

    if TCP.identity is not None and TCP.identity.me.is_over:
        advice = "this host's certificate has expired: run `sheepctl identity renew`"
        print(f"sheepctl: {advice}", file=sys.stderr)


def _exit_code(error: SheepError) -> int:
    failed = isinstance(error, VdiNotFoundError | VdiExistsError | SnapshotProtectedError)
    return 2 if isinstance(error, UsageError) and not failed else 1


def _parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse the command line; with --json a wrong one is an error like any other."""
    parser = build_parser(words)
    if "--json" not in words:
        return parse(parser, words)
    said = io.StringIO()
    try:
        with redirect_stderr(said):
            return parse(parser, words)
    except SystemExit as ending:
        if ending.code:
            from sheepctl.json_errors import print_error

            reason = said.getvalue().strip().partition(": error: ")[2]
            with redirect_stderr(said):
                print_error(UsageError(reason), output_is_used="-" in words)
        raise
    finally:
        sys.stderr.write(said.getvalue())


def _run(arguments: argparse.Namespace) -> int:
    # Imported late: --help and completion stay fast.
    import importlib
    import inspect
    import logging

    import trio

    from sheepctl.interrupts import interruptible
    from sheepctl.json_errors import WatchedOutput, print_error, streams_data
    from sheepctl.output import complain, say
    from sheepctl.progress_bar import HIDDEN, progress
    from sheepfs.runtime.feedback import SHOW_NOTE, SHOW_PROGRESS
    from sheepfs.runtime.tasks import first_error, notes_of

    logging.basicConfig(level=logging.CRITICAL)
    HIDDEN.set(arguments.json)
    SHOW_PROGRESS.set(progress)
    SHOW_NOTE.set(say)
    module = importlib.import_module(f"sheepctl.commands.{arguments.module}")
    output = WatchedOutput(sys.stdout)
    try:
        if arguments.asks_cluster and not uses_only_a_target(arguments):
            where = find_cluster(arguments.etcd, arguments.cluster)
            arguments.etcd, arguments.cluster = where
            if identity := find_identity(arguments.identity):
                from sheepfs.net.transport import TCP

                TCP.use_identity(identity)
        with redirect_stdout(output) if arguments.json else nullcontext():
            command = getattr(module, arguments.function)
            if inspect.iscoroutinefunction(command):
                return int(trio.run(interruptible, lambda: command(arguments)))
            return int(command(arguments))
    except BaseException as raised:
        error = first_error(raised)
        if isinstance(error, SheepError):
            complain(error)
        if isinstance(error, UnreachableError):
            _blame_certificate()
        for note in notes_of(raised):
            complain(note)
        if isinstance(error, SheepError):
            if arguments.json:
                print_error(error, output_is_used=output.is_used or streams_data(arguments))
            return _exit_code(error)
        if isinstance(error, KeyboardInterrupt):
            return 130
        if isinstance(error, BrokenPipeError):
            # `sheepctl ... | head`: the reader is gone. Keep the interpreter's last flush quiet.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return 1
        raise


def main(line: Sequence[str] | None = None, machine: Machine | None = None) -> int:
    """Entry point. Exit codes: 0 done, 1 failed, 2 wrong usage, 130 interrupted.

    Args:
        machine: the host that commands change; None for this one.
    """
    try:
        if "_ARGCOMPLETE" in os.environ:
            from sheepctl.commandline.completion import complete

            complete(build_parser())
        arguments = _parse(sys.argv[1:] if line is None else line)
        if arguments.area == "completion":
            from sheepctl.commandline.completion import script

            print(script(arguments.shell), end="")
            return 0
        if arguments.area == "man":
            from sheepctl.commandline.man import write_pages

            return write_pages(arguments.directory)
        arguments.machine = machine
        return _run(arguments)
    except KeyboardInterrupt:
        return 130


def run() -> NoReturn:
    """Console-script entry point."""
    # Treat these like Ctrl-C, so that a frozen guest is thawed and partial results are removed.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    gc.set_threshold(50_000)  # Imports make many objects, and no garbage.
    run_program(main)


if __name__ == "__main__":
    run()

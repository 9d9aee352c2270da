"""The options, messages and signals of `sheepctl backup mount`."""

from __future__ import annotations

import os
import pwd
import signal
import sys
import time
from argparse import Namespace
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from importlib.util import find_spec

import trio

from sheepctl.output import print_json, say
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.base.text import printable
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.feedback import SHOW_NOTE, note
from sheepfs.runtime.service import notify
from sheepfs.runtime.units import parse_size

_LEAST_CACHE_BYTES = 32 << 20
_REPEAT_NOTES_AFTER_S = 60.0
_STOPS = (signal.SIGTERM, signal.SIGHUP)
"""Sent without regard for a VM: by a restart after a library's update, or by a lost terminal."""
_CHECK_OPEN_FILES_S = 0.5
_EXTEND_STOP_US = 90_000_000


async def mount_and_wait(arguments: Namespace, repository: Repository) -> None:
    """Keep a target mounted until Ctrl-C or umount, or until it is stopped and not in use."""
    cache_bytes = parse_size(arguments.cache, "--cache", _LEAST_CACHE_BYTES)
    owner = None if arguments.owner is None else _ids_of(arguments.owner)
    if not arguments.directory:
        raise UsageError("name the directory to mount on")
    # Debian's package sheepctl can be installed without FUSE.
    if not find_spec("pyfuse3"):
        raise SheepError("mounting needs pyfuse3: install the package sheepfs, too")
    from sheepfs.admin.backup.targets.mounting import mounted

    SHOW_NOTE.set(_Notes().say)
    async with mounted(
        repository,
        arguments.directory,
        cache_bytes=cache_bytes,
        timeout_s=arguments.timeout,
        owner=owner,
    ) as mount:
        # Under nohup, SIGHUP stays ignored.
        stops = [each for each in _STOPS if signal.getsignal(each) is not signal.SIG_IGN]
        with trio.open_signal_receiver(signal.SIGINT, *stops) as signals:
            _announce(arguments, repository.name, mount.points)
            if await anext(signals) != signal.SIGINT:
                await _wait_until_unused(mount.open_files, signals)


async def _wait_until_unused(
    open_files: Callable[[], list[str]], signals: AsyncIterator[int]
) -> None:
    """Return once no file is open, or at Ctrl-C. No later mount could serve an open file."""
    while open_files():
        # Or systemd would kill this process when the stop has taken too long.
        notify(f"EXTEND_TIMEOUT_USEC={_EXTEND_STOP_US}")
        with trio.move_on_after(_CHECK_OPEN_FILES_S):
            if await anext(signals) == signal.SIGINT:
                return
        # Only after the wait, because the kernel reports a closed file a moment late.
        if names := open_files():
            note(f"the mount stays until these files are closed: {', '.join(names)}")


def _ids_of(user: str) -> tuple[int, int]:
    """Return the ids of a user and its group. A number needs no account."""
    if os.geteuid() != 0:
        raise UsageError("only root can give the files to another user: leave out --owner")
    if user.isdecimal() and len(user) <= 10 and int(user) < (1 << 32) - 1:
        return int(user), os.getgid()
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise UsageError(f"--owner: there is no user {user!r}") from None
    return account.pw_uid, account.pw_gid


def _announce(arguments: Namespace, target: str, points: int) -> None:
    directory = os.path.abspath(arguments.directory)
    if arguments.json:
        # In one line, so that a program can wait for it.
        print_json({"target": target, "directory": directory, "points": points}, in_one_line=True)
    else:
        counted = "1 point" if points == 1 else f"{points} points"
        print(printable(f"Mounted {counted} of {target} at {directory}. Ctrl-C or umount ends it."))
    sys.stdout.flush()
    notify("READY=1")


class _Notes:
    """Prints each note about once a minute, since a guest may repeat a failed read without end."""

    def __init__(self) -> None:
        self._said: set[str] = set()
        self._since = time.monotonic()

    def say(self, text: str) -> None:
        if time.monotonic() > self._since + _REPEAT_NOTES_AFTER_S:
            self._said, self._since = set(), time.monotonic()
        if text not in self._said:
            self._said.add(text)
            with suppress(OSError):  # A closed pipe must not take a VM's disk away.
                say(text)

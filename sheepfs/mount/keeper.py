"""The keeper: a small process that holds a mount's descriptors, so that its server can exit.

The kernel ends a mount when nobody has its `/dev/fuse` open any more. While somebody has, requests
wait for the next server process, after an upgrade or a crash.

Always holds:
- It lives as long as the mount, and not longer: once the mount leaves the directory tree, nobody
  can take it over.
- The kernel reuses the number of a mount that has ended. So a keeper answers only for a live mount;
  otherwise it exits, even if a server is still running.
- One process serves the mount at a time, and its successor waits for no drive.
- It gives the descriptors to processes of its own user and to root alone, and they trust it only if
  it is one of these. Other users of the host may take its address first, or flood it.
- It is run as a script and imports nothing but the standard library, so it needs little memory, and
  no upgrade affects it.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import NamedTuple

ANSWER_S = 5.0
FREE_S = 1.0
"""How long to wait for an address that others have taken or are flooding."""
POLL_S = 1.0
"""Poll interval while no event would tell that the mount or its server has ended."""
END_S = 1.0
"""A process that takes longer to end probably has a thread at a hung drive."""
END_POLL_S = 0.002
AGAIN_S = 1.0
"""Delay before restarting a server that has died."""
_ASK, _END, _AGAIN, _PEEK = b"?", b".", b"+", b"j"
MAX_COMMAND = 128 << 10
"""Bytes of a command line, as the kernel limits one argument."""
_SYS_PIDFD_OPEN = 434
_SYS_PREADV2 = 327
"""The call with which the main thread reads a node's files. It does so only on x86-64."""
_CLONE_FILES = 0x400
_EXITED, _UNKILLABLE = "Z", "D"
"""States of a thread in /proc."""
_SERVING_BYTE = 0
"""Of the journal. Releases up to 0.6 lock the whole file, and so this byte too."""
_CREDENTIALS = struct.Struct("3i")
"""struct ucred: process, user, group."""
_FLOCK = struct.Struct("hhqqi4x")
"""struct flock: type, whence, start, length, process."""


class Kept(NamedTuple):
    """The descriptors needed to take over a mount."""

    device: int
    """/dev/fuse; not blocking."""
    journal: int
    """The file of a `sheepfs.runtime.journal.Journal`."""


class _Lock(NamedTuple):
    start: int
    process: int


def _address(connection: str) -> str:
    # An abstract one: it goes with the process.
    return f"\0sheepfs-keeper/{connection}"


def _addresses(connection: str) -> list[str]:
    """Return all addresses at which the keeper may be listening."""
    usual = _address(connection)
    with open("/proc/net/unix", errors="replace") as table:
        names = [line.rpartition(" ")[2].strip() for line in table]
    others = [name for name in names if name.startswith(f"@{usual[1:]}/") and name.isascii()]
    return [usual, *(f"\0{name[1:]}" for name in others)]


def ask(connection: str) -> Kept | None:
    """Get a mount's descriptors; None if it has no keeper.

    Args:
        connection: the mount's number in the kernel, `MAJOR:MINOR`.
    """
    descriptors = _talk(connection, _ASK)
    return Kept(*descriptors) if descriptors else None


@contextmanager
def journal_of(connection: str) -> Iterator[int | None]:
    """Lend the block the journal of a mount that another process serves; None without a keeper.

    After `ask`, the keeper would take this process for the mount's next server, and start no other.
    """
    descriptors = _talk(connection, _PEEK)
    try:
        yield descriptors[0] if descriptors else None
    finally:
        for descriptor in descriptors or ():
            os.close(descriptor)


def end(connection: str) -> None:
    """End the keeper of a mount, if it has one: the mount ends with the process that serves it."""
    _talk(connection, _END)


def tell_again(connection: str, again: Sequence[str]) -> bool:
    """Tell the keeper what starts the mount again if this process dies.

    Args:
        again: a directory and a command; empty if somebody else starts it.

    Returns:
        False: there is no keeper.
    """
    message = _AGAIN + "\0".join(again).encode(errors="surrogateescape")
    return _talk(connection, message) is not None


def _talk(connection: str, message: bytes) -> list[int] | None:
    """Return the descriptors that the keeper answers with, or None if there is no keeper."""
    give_up = time.monotonic() + FREE_S
    while True:
        is_busy = False
        for address in _addresses(connection):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
                sock.settimeout(ANSWER_S)
                try:
                    sock.connect(address)
                    if _is_trusted(sock):
                        sock.send(message)
                        descriptors = socket.recv_fds(sock, 1, len(Kept._fields))[1]
                        if len(descriptors) == len(Kept._fields) or message != _ASK:
                            return descriptors
                except BlockingIOError:
                    is_busy = True  # Its backlog is full.
                except OSError:
                    pass
        if not is_busy or time.monotonic() > give_up:
            return None
        time.sleep(0.01)


def start(connection: str, kept: Kept) -> None:
    """Start the keeper of a mount. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        _bind(listener, connection)
        listener.listen()
        descriptors = (listener.fileno(), *kept)
        subprocess.Popen(
            [
                *(sys.executable, "-IS", __file__, connection),
                *map(str, (*descriptors, os.getpid())),
            ],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
        )


def _bind(listener: socket.socket, connection: str) -> None:
    give_up = time.monotonic() + FREE_S
    while time.monotonic() < give_up:
        with suppress(OSError):
            return listener.bind(_address(connection))
        # The keeper of a mount that has ended exits when it is contacted.
        ask(connection)
        time.sleep(0.01)
    listener.bind(f"{_address(connection)}/{secrets.token_hex(8)}")


def server(journal: int) -> int:
    """Return the id of the process that serves the mount, this one excepted; 0: none does."""
    lock = _find_lock(journal, _SERVING_BYTE, 1)
    return lock.process if lock and lock.process != os.getpid() else 0


def become_server(journal: int, *, wait: bool) -> bool:
    """Be the one process that serves the mount, until it ends. Never close a file of the journal.

    No signal ends a thread that waits for a hung drive, and that thread keeps the locks of its
    process. So there are two locks; docs/internals/holding.md explains them.

    Args:
        wait: until the current server exits.

    Returns:
        False: another one serves it.
    """
    outcome: SimpleQueue[OSError | None] = SimpleQueue()
    Thread(target=_hold_lock, args=(journal, wait, outcome), name="lock", daemon=True).start()
    if isinstance(error := outcome.get(), BlockingIOError):
        return False
    if error:
        raise error
    # Each server locks a byte behind those of all earlier ones, until its last thread has ended.
    byte, patient_until = _SERVING_BYTE + 1, time.monotonic() + END_S
    while former := _find_lock(journal, byte, 0):
        if time.monotonic() > patient_until and _is_stuck(former.process):
            byte = former.start + 1
        else:
            time.sleep(END_POLL_S)
    fcntl.lockf(journal, fcntl.LOCK_EX, 1, byte)
    return True


def _hold_lock(journal: int, wait: bool, outcome: SimpleQueue[OSError | None]) -> None:
    """Lock the serving byte for this thread alone, which then sleeps until the process ends."""
    # Python's signal handler writes to a descriptor, which this thread will not have.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _keep_only(journal)
        fcntl.lockf(journal, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB), 1, _SERVING_BYTE)
    except OSError as error:
        outcome.put(error)
        return
    outcome.put(None)
    Event().wait()


def _keep_only(descriptor: int) -> None:
    """Give this thread a table of descriptors of its own. A lock belongs to such a table."""
    import ctypes  # Imported late: the keeper itself needs less memory.

    # If a sandbox forbids the call, the lock lasts until the last thread of the process has ended.
    if ctypes.CDLL(None).unshare(_CLONE_FILES) == 0:
        for other in {*map(int, os.listdir("/proc/thread-self/fd"))} - {descriptor}:
            with suppress(OSError):
                os.close(other)


def _find_lock(journal: int, start: int, length: int) -> _Lock | None:
    """Return any lock in a range of the journal. A length of 0 means all from `start` on."""
    asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0)
    kind, _, start, _, process = _FLOCK.unpack(fcntl.fcntl(journal, fcntl.F_GETLK, asked))
    return None if kind == fcntl.F_UNLCK else _Lock(start, process)


def _is_stuck(process: int) -> bool:
    """Return whether all that is left of an ending process waits for drives.

    Its threads finish their system calls, but run no more code. The calls that must not overlap
    with a successor, reads of the device and writes to the journal, are all the main thread's.
    """
    try:
        states = {
            int(thread): _read(f"/proc/{process}/task/{thread}/stat").rpartition(")")[2].split()[0]
            for thread in os.listdir(f"/proc/{process}/task")
        }
        if not {*states.values()} <= {_EXITED, _UNKILLABLE}:
            return False
        if states[process] == _EXITED:
            return True
        return _read(f"/proc/{process}/syscall").startswith(f"{_SYS_PREADV2} ")
    except OSError:
        return False  # A thread has just ended, or the process is not visible from here.


def _read(path: str) -> str:
    with open(path, errors="replace") as file:
        return file.read()


def _peer(sock: socket.socket) -> tuple[int, int]:
    """Return the process and the user at the other end."""
    raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process, user, _ = _CREDENTIALS.unpack(raw)
    return process, user


def _is_trusted(sock: socket.socket) -> bool:
    return _peer(sock)[1] in (0, os.geteuid())


def _pidfd_open(process: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    import ctypes  # Portable builds of Python lack the call.

    arguments = map(ctypes.c_long, (_SYS_PIDFD_OPEN, process, 0))
    if (descriptor := int(ctypes.CDLL(None, use_errno=True).syscall(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


class Keeper:
    """The process itself.

    Args:
        connection: see `ask`.
        listener: where others ask for the descriptors.
        process: serves the mount now.
    """

    def __init__(
        self,
        connection: str,
        listener: socket.socket,
        kept: Kept,
        process: int,
    ) -> None:
        self._connection = connection
        self._listener = listener
        self._kept = kept
        self._again: list[str] = []
        self._servers: dict[int, int] = {}
        """Descriptor (pidfd_open(2)) -> id of each process that serves the mount, or will."""
        self._serving = process
        """The one that had the journal's lock at the last look."""
        self._unit = os.environ.get("SHEEPFS_UNIT")
        self._watch(process)

    def run(self) -> None:
        """Keep the descriptors until the kernel has ended the mount."""
        while not self._is_dead() and (self._is_served() or self._is_in_tree()):
            if not self._servers and self._again:
                time.sleep(AGAIN_S)
                self._watch(subprocess.Popen(self._again[1:], cwd=self._again[0]).pid)
            poll = select.poll()
            for descriptor in (self._listener.fileno(), *self._servers):
                poll.register(descriptor, select.POLLIN)
            needs_look = not self._servers or self._again or self._unit
            # Not the device: it would wake this process for each request.
            for descriptor, _ in poll.poll(POLL_S * 1000 if needs_look else None):
                if descriptor == self._listener.fileno():
                    self._answer()
                else:
                    self._forget(descriptor)
            self._notice_stuck_server()

    def _notice_stuck_server(self) -> None:
        """Give up a server that has ended but for threads at a hung drive. No pidfd reports it."""
        former, self._serving = self._serving, server(self._kept.journal)
        watched = [descriptor for descriptor, each in self._servers.items() if each == former]
        if former == self._serving or not watched:
            return
        has_ended = select.select(watched, [], [], END_S)[0]
        for descriptor in watched:
            self._forget(descriptor)
        # systemd would not notice either, and so would start no successor.
        has_successor = self._serving or self._servers or self._again
        if self._unit and not (has_ended or has_successor):
            with suppress(OSError):
                subprocess.Popen(["systemctl", "--no-block", "try-restart", self._unit])

    def _forget(self, descriptor: int) -> None:
        del self._servers[descriptor]
        os.close(descriptor)

    def _is_served(self) -> bool:
        # The process that asked may have left the mount to a child.
        if not self._servers and (process := server(self._kept.journal)):
            self._watch(process)
        return bool(self._servers)

    def _is_dead(self) -> bool:
        poll = select.poll()
        poll.register(self._kept.device, 0)
        return bool(poll.poll(0))

    def _is_in_tree(self) -> bool:
        with open("/proc/self/mountinfo", errors="surrogateescape") as mounts:
            return any(line.split(" ", 3)[2] == self._connection for line in mounts)

    def _watch(self, process: int) -> None:
        with suppress(ProcessLookupError):
            self._servers[_pidfd_open(process)] = process

    def _answer(self) -> None:
        if self._is_dead():
            return
        sock, _ = self._listener.accept()
        with sock, suppress(OSError):
            sock.settimeout(ANSWER_S)
            if not _is_trusted(sock):
                return
            message = sock.recv(MAX_COMMAND)
            if message.startswith(_AGAIN):
                command = message[1:].decode(errors="surrogateescape")
                self._again = command.split("\0") if command else []
            if message == _END:
                sys.exit()
            if message == _PEEK:
                socket.send_fds(sock, [message], [self._kept.journal])
            if message == _ASK:
                socket.send_fds(sock, [message], self._kept)
                self._watch(_peer(sock)[0])


def main(arguments: list[str]) -> None:
    """Be the keeper."""
    connection, *numbers = arguments
    listener, device, journal, process = map(int, numbers)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    where = socket.socket(fileno=listener)
    Keeper(connection, where, Kept(device, journal), process).run()


if __name__ == "__main__":
    main(sys.argv[1:])

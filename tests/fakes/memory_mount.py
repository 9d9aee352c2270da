"""The program `sheepfs` on a cluster in memory: `python memory_mount.py [options] MOUNTPOINT`.

Environment: MEMORY_JOURNAL, a file that gets a line for each thing that reaches the "cluster";
MEMORY_VDIS, names to start with, separated by commas (`name*2000` makes 2,000 of them);
MEMORY_AT_ONCE=1, I/O completes before its call returns; MEMORY_PID, a file for the process id;
MEMORY_OLD_COPY=1, the kernel's 64-bit COPY_FILE_RANGE is unknown, as before Linux 6.18;
MEMORY_PATIENCE, after how many seconds a program is told that it was interrupted;
MEMORY_STATE, a file that keeps the "cluster" from one process to the next; MEMORY_KILL, behind
what (`create NAME`, or a line of the journal) the process is killed;
MEMORY_NO_RESEND=1, the kernel cannot resend requests; with it, MEMORY_KEEP_NOTHING=1 and
MEMORY_DIE_AFTER (`read WRITE`) do what old_kernel.py says;
MEMORY_STUCK=1, what is open can never be flushed at the end;
MEMORY_DRIVE, a block device from which a thread reads directly, as from a node's drive;
MEMORY_CONTROL, a socket on which it does what another host would do (`control`):

    snapshot NAME TAG | protect NAME | resize NAME SIZE | write NAME OFFSET TEXT
    fill NAME SIZE        fully written, without using memory for it
"""

from __future__ import annotations

import dataclasses
import errno
import mmap
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from fakes import old_kernel
from fakes.memory_backend import BLOCK, MemoryCluster, MemoryNamespace, memory_namespace
from fakes.waiting import DEADLINE_S
from sheepfs.core.errors import UnreachableError
from sheepfs.mount import __main__ as program
from sheepfs.mount import file_requests as requests
from sheepfs.mount import tap
from sheepfs.mount.__main__ import main
from sheepfs.mount.copy_requests import CopyRequests
from sheepfs.mount.protocol import Op
from sheepfs.mount.replies import Replies
from sheepfs.runtime.journal import Journal


def control(path: Path, command: str) -> None:
    """Let a mount's other host do something, and wait until it is done."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.settimeout(DEADLINE_S)
        client.connect(str(path))
        client.sendall(command.encode())
        answer = client.recv(4096).decode()
    assert answer == "done", answer


async def _obey(other: MemoryNamespace, command: str) -> None:
    what, name, *arguments = command.split()
    if what == "renew":
        await other.delete(name)
        await other.create(name, 0o644, os.getuid(), os.getgid())
        what = "write"
    vdi = other._find(name)
    if what == "snapshot":
        await other.snapshot(vdi.attributes.id, arguments[0])
    elif what == "protect":
        vdi.protected = True
    elif what == "resize":
        vdi.size = int(arguments[0])
        other.cluster.changed(vdi, other)
    elif what == "write":
        vdi.put(int(arguments[0]), arguments[1].encode())
        other.cluster.changed(vdi, other)
    elif what == "fill":
        vdi.size = int(arguments[0])
        vdi.blocks = dict.fromkeys(range(vdi.size // BLOCK), b"\xa5" * BLOCK)
        other.cluster.changed(vdi, other)
    else:
        raise ValueError(command)


async def _serve_control(path: str, other: MemoryNamespace) -> None:
    with trio.socket.socket(trio.socket.AF_UNIX) as listener:
        await listener.bind(path)
        listener.listen()
        while True:
            client, _ = await listener.accept()
            with client:
                command = (await client.recv(4096)).decode()
                try:
                    await _obey(other, command)
                    answer = "done"
                except Exception as error:
                    answer = f"{command}: {error!r}"
                await client.send(answer.encode())


def _keep(memory: MemoryCluster, file: Path) -> None:
    """Have the cluster outlive this process, whenever that ends."""
    if file.exists():
        memory.vdis, memory.deleted, memory.entries, memory.next_id, memory.held = pickle.loads(
            file.read_bytes()
        )
    has_served = False

    def save() -> None:
        vdis = {name: dataclasses.replace(vdi, holder=None) for name, vdi in memory.vdis.items()}
        deleted = {n: dataclasses.replace(vdi, holder=None) for n, vdi in memory.deleted.items()}
        known = [*memory.vdis.values(), *memory.deleted.values()]
        held = [vdi.attributes.id for vdi in known if vdi.holder is not None]
        new = file.with_suffix(f".{os.getpid()}")
        new.write_bytes(pickle.dumps((vdis, deleted, memory.entries, memory.next_id, held)))
        new.replace(file)

    def kept(journal: Callable[[str], None], entry: str) -> None:
        nonlocal has_served
        has_served = has_served or entry != "closed"
        if has_served:  # Who only looked whether the cluster is there knows less than who serves.
            save()
        journal(entry)
        if entry == os.environ.get("MEMORY_KILL"):
            os.kill(os.getpid(), signal.SIGKILL)

    memory.journal = partial(kept, memory.journal)
    memory.renamed = partial(kept, memory.renamed)


def _read_once(drive: str) -> None:
    os.preadv(os.open(drive, os.O_RDONLY | os.O_DIRECT), [mmap.mmap(-1, BLOCK)], 0)


class _OldCopyRequests(CopyRequests):
    def __init__(self, replies: Replies, *others) -> None:
        super().__init__(replies, *others)
        self.answers[Op.COPY_FILE_RANGE_64] = lambda unique, _: replies.finish(unique, errno.ENOSYS)


@asynccontextmanager
async def connect(
    etcd: str, cluster: str, owner: str, journal: Journal
) -> AsyncIterator[MemoryNamespace]:
    if cluster == "unreachable":
        raise UnreachableError(f"etcd {etcd} does not answer")
    if pid_file := os.environ.get("MEMORY_PID"):
        Path(pid_file).write_text(str(os.getpid()))
    path = os.environ.get("MEMORY_JOURNAL")
    if path:
        entries = open(path, "a", buffering=1)  # noqa: SIM115
        memory = MemoryCluster(lambda entry: print(entry, file=entries))
    else:
        memory = MemoryCluster()
    if state := os.environ.get("MEMORY_STATE"):
        _keep(memory, Path(state))
    if os.environ.get("MEMORY_OLD_COPY") == "1":
        vars(requests)["CopyRequests"] = _OldCopyRequests
    if patience := os.environ.get("MEMORY_PATIENCE"):
        vars(tap)["INTERRUPT_GRACE_S"] = float(patience)
    if drive := os.environ.get("MEMORY_DRIVE"):
        threading.Thread(target=_read_once, args=(drive,), daemon=True).start()
    at_once = os.environ.get("MEMORY_AT_ONCE") == "1"
    async with (
        memory_namespace(memory, asynchronous=False) as other,
        trio.open_nursery() as nursery,
        memory_namespace(memory, asynchronous=not at_once) as namespace,
    ):
        if path := os.environ.get("MEMORY_CONTROL"):
            nursery.start_soon(_serve_control, path, other)
        for spec in filter(None, os.environ.get("MEMORY_VDIS", "").split(",")):
            name, _, count = spec.partition("*")
            for number in range(int(count or 1)):
                full = f"{name}{number:04}.raw" if count else name
                made = await namespace.create(full, 0o644, os.getuid(), os.getgid())
                namespace._by_id(made.id).size = 1 << 20
        yield namespace
        if os.environ.get("MEMORY_STUCK") == "1":
            with trio.CancelScope(shield=True):
                await trio.sleep_forever()
        memory.journal("closed")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    if os.environ.get("MEMORY_NO_RESEND") == "1":
        old_kernel.hide_resend()
    if os.environ.get("MEMORY_KEEP_NOTHING") == "1":
        old_kernel.keep_nothing()
    if death := os.environ.get("MEMORY_DIE_AFTER", "").split():
        old_kernel.die_after(death[0], Op[death[1]])
    vars(program)["PROGRAM"] = (sys.executable, __file__)
    sys.exit(main(connect=connect))

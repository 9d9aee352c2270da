"""Turning one member's data into an etcd that has no other members.

This uses `etcd --force-new-cluster`, which every version has, and not a restore of a snapshot. The
etcd keeps its id, and records the other members as removed. So a former member that comes back
stops as soon as it reaches a current one, instead of forming a second etcd with its old peers.
Only a member without its log needs a restore first (`etcd_database`), and so gets a new id.

Always holds:
- All work is done on a copy. So no interruption leaves an etcd that runs alone, but has not begun
  its timeline.
- The option is never in etcd's settings, where it would drop the members again at each start.
- The etcd that runs here reaches no other member, no other host reaches it, and it ends with this
  process.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO

import trio

from sheepfs.admin.base.session import Address
from sheepfs.core.errors import TerminalError, UnreachableError
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheepfs.recovery import procedure, sources
from sheepfs.runtime.syscalls import exchange
from sheephost.machine.files import explaining, sync
from sheephost.machine.machine import Machine, Process
from sheephost.restore.etcd_database import add_missing_log
from sheephost.restore.etcd_witnesses import Witnesses, ask_witnesses
from sheephost.system import host_etcd

_AS_ETCD = ("setpriv", "--reuid=etcd", "--regid=etcd", "--init-groups", "--pdeathsig=KILL")
_QUOTA_BYTES = 8 << 30
"""The most that etcd advises, so that this short run raises no lasting alarm."""


@asynccontextmanager
async def trial(machine: Machine, identity: Path, cluster: str) -> AsyncIterator[Address]:
    """Serve a temporary copy of this host's member. Raises TerminalError: it does not start."""
    try:
        copy = _copy(machine)
        add_missing_log(machine, copy, identity)
        async with _running(machine, copy, identity, cluster) as where:
            yield where
    finally:
        shutil.rmtree(machine.etcd_data / "copy", ignore_errors=True)


async def examine(machine: Machine, identity: Path, cluster: str) -> tuple[sources.Copy, Witnesses]:
    """Return what this host's member holds, and what the nodes say of it. Raises SheepError."""
    async with trial(machine, identity, cluster) as where, machine.open_session(where) as session:
        held = await sources.of_etcd(session.store, session.keys, "this host's member of etcd")
        return held, await ask_witnesses(machine, session)


def keep_copy(machine: Machine) -> None:
    """Stop this host's member, and keep a copy of its data. Raises TerminalError."""
    host_etcd.stop(machine)
    copy, former = _copy(machine), host_etcd.place_for_former_data(machine)
    sync(*copy.rglob("*"))
    machine.run("mv", "--no-target-directory", copy / "member", former)
    copy.rmdir()
    sync(machine.etcd_data)


async def drop_other_members(machine: Machine, identity: Path, cluster: str) -> None:
    """Make this host's stopped member the only one. It can be repeated. Raises SheepError."""
    try:
        copy = _copy(machine)
        add_missing_log(machine, copy, identity)
        async with _running(machine, copy, identity, cluster) as where:
            async with machine.open_session(where) as session:
                witnesses = await ask_witnesses(machine, session)
                await procedure.continue_member(session.store, session.keys, witnesses, time.time())
            await _take_snapshot(machine, where, copy)
        sync(*(copy / "member").rglob("*"), copy / "member")
        _swap_in(machine, copy / "member")
    finally:
        shutil.rmtree(machine.etcd_data / "copy", ignore_errors=True)


def _swap_in(machine: Machine, prepared: Path) -> None:
    member = machine.etcd_data / "member"
    try:
        exchange(prepared, member)
    except OSError:
        # The file system cannot swap names. A crash in between leaves no member, which is safe.
        machine.run("mv", "--no-target-directory", member, host_etcd.place_for_former_data(machine))
        machine.run("mv", "--no-target-directory", prepared, member)
    sync(machine.etcd_data)


async def _take_snapshot(machine: Machine, where: Address, data: Path) -> None:
    async with machine.open_store(where) as (store, _):
        # After a crash, the database can have a last change that etcd has now cut from its log.
        # With a snapshot after that point, new members get the database, and not the log.
        before = _last_snapshot(data)
        with trio.move_on_after(host_etcd.READY_S):
            while _last_snapshot(data) == before:
                await store.grant(1)  # This adds an entry to the log, and changes no key.
            await store.grant(1)  # etcd syncs its log only for a new entry.
            return
        raise TerminalError("etcd has taken no snapshot: run this command again")


def _last_snapshot(data: Path) -> str:
    return max((file.name for file in data.glob("member/snap/*.snap")), default="")


def _copy(machine: Machine) -> Path:
    """Return a data directory with a copy of the member."""
    copy = machine.etcd_data / "copy"
    shutil.rmtree(copy, ignore_errors=True)
    host_etcd.check_room(machine)
    copy.mkdir(mode=0o700)
    machine.run("chown", f"--reference={machine.etcd_data / 'member'}", copy)
    machine.run("cp", "--archive", machine.etcd_data / "member", copy)
    return copy


@asynccontextmanager
async def _running(
    machine: Machine, data: Path, identity: Path, cluster: str
) -> AsyncIterator[Address]:
    where = Address(host_etcd.endpoints(["127.0.0.1"], machine.free_local_port()), cluster)
    with (
        tempfile.TemporaryFile() as log,
        _launch(machine, data, identity, where.etcd, log) as process,
    ):
        try:
            if not await _comes_up(machine, process, where):
                raise TerminalError(
                    f"etcd does not start with this host's data ({_last_words(log)}). Try another"
                    f" host's member, or see {RUNBOOK}"
                )
            yield where
        finally:
            process.kill()


def _launch(machine: Machine, data: Path, identity: Path, url: str, log: IO[bytes]) -> Process:
    options = {
        "data-dir": data,
        "listen-client-urls": url,
        "advertise-client-urls": url,
        # A socket in the data directory. Without a certificate for peers, it cannot dial any.
        "listen-peer-urls": "unix://localhost:0",
        "client-cert-auth": "true",
        "trusted-ca-file": identity / AUTHORITY,
        "cert-file": identity / CERTIFICATE,
        "key-file": identity / KEY,
        "snapshot-count": 1,
        "quota-backend-bytes": _QUOTA_BYTES,
    }
    line = [*_AS_ETCD, "etcd", "--force-new-cluster", *(f"--{n}={v}" for n, v in options.items())]
    # etcd 3.4 needs this variable on arm64, and ignores it elsewhere.
    environment = {"ETCD_UNSUPPORTED_ARCH": "arm64"}
    with explaining(f"cannot run {line[0]}"):
        return machine.launch(line, data, environment, log)


async def _comes_up(machine: Machine, process: Process, where: Address) -> bool:
    async with machine.open_store(where) as (store, keys):
        with trio.move_on_after(host_etcd.READY_S):
            while process.poll() is None:
                with suppress(UnreachableError):
                    await store.get(keys.config)
                    return True
                await trio.sleep(0.1)
    return False


def _last_words(log: IO[bytes]) -> str:
    """Return the line that says why etcd has ended; a stack trace may follow it."""
    log.seek(0)
    lines = log.read().decode(errors="replace").splitlines() or ["it gave no reason"]
    return next((line for line in lines if line.startswith("panic:")), lines[-1])[:300]

"""Making a member of etcd from its database alone, after its log was lost.

The result is a new etcd with the same keys and revisions, and with this host as its only member.

Always holds: the new log arrives last. So an interrupted run leaves a database without a log, and
can be repeated.
"""

from __future__ import annotations

import mmap
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.core.keys import Keys
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.system import host_etcd
from sheephost.system.host_etcd import HostEtcd


def has_cluster(data: Path, cluster: str) -> bool:
    """Return whether the database in etcd's directory has a cluster's keys.

    A member that has lost all its data makes an empty database at each attempt to start.
    """
    with (
        suppress(OSError, ValueError),  # The file is missing or empty.
        (data / "member/snap/db").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        return content.find(Keys(cluster).config.encode()) >= 0
    return False


def add_missing_log(machine: Machine, data: Path, identity: Path) -> None:
    """Give the stopped member in a directory a log, unless it has one. Raises TerminalError."""
    member, rebuilt = data / "member", data / "rebuilt"
    etcd = host_etcd.member_here(machine, identity)
    if etcd is None or any(member.glob("wal/*.wal")):
        return
    shutil.rmtree(rebuilt, ignore_errors=True)
    try:
        _restore(machine, member / "snap/db", rebuilt, etcd)
        machine.run("chown", "--recursive", f"--reference={member}", rebuilt)
        sync(*rebuilt.rglob("*"))
        # These snapshots name positions in the lost log, and hold no keys.
        machine.run("rm", "-rf", member / "wal", *member.glob("snap/*.snap*"))
        machine.run("mv", *rebuilt.glob("member/snap/*"), member / "snap")
        sync(member / "snap")
        machine.run("mv", rebuilt / "member/wal", member)
        sync(member)
    finally:
        shutil.rmtree(rebuilt, ignore_errors=True)


def _restore(machine: Machine, database: Path, target: Path, etcd: HostEtcd) -> None:
    name, url = etcd.peer_entry()
    options = {
        "data-dir": target,
        "name": name,
        "initial-cluster": f"{name}={url}",
        "initial-advertise-peer-urls": url,
        # With new ids, no former member takes this etcd for its own.
        "initial-cluster-token": secrets.token_hex(16),
        # Only a saved snapshot ends with a hash.
        "skip-hash-check": "true",
    }
    # etcd 3.4 has no etcdutl, and the etcdctl of 3.6 cannot restore.
    program = "etcdctl" if machine.missing_programs("etcdutl") else "etcdutl"
    if machine.missing_programs(program):
        raise TerminalError("a member without its log needs etcd's tools: install etcd-client")
    flags = (f"--{option}={value}" for option, value in options.items())
    try:
        machine.run(program, "snapshot", "restore", database, *flags, ETCDCTL_API="3")
    except TerminalError as error:
        error.add_note(f"If this database is damaged, try another host's member, or see {RUNBOOK}")
        raise

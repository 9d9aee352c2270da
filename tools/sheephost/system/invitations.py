"""Issuing the token with which another host joins."""

from __future__ import annotations

import tempfile
from pathlib import Path

from sheepfs.admin.base.session import Address
from sheepfs.identity.authority import new_id
from sheepfs.identity.credentials import TOKEN
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities
from sheepfs.runtime.host_settings import read_file
from sheephost.machine.machine import Machine
from sheephost.system.token import Token


async def make_token(machine: Machine, etcd: str, cluster: str, role: Role) -> str:
    """Return an encoded join token."""
    with tempfile.TemporaryDirectory() as directory:
        async with machine.open_session(Address(etcd, cluster)) as session:
            identities = Identities(session.store, session.keys)
            await identities.forget_ended(session.compare_clocks)
            await identities.issue(Path(directory), new_id(role), TOKEN, days=1)
        network = read_file(machine.settings_file).values.get("SHEEPFS_NETWORK", "")
        return Token.pack(cluster, etcd, Path(directory))._replace(network=network).encode()

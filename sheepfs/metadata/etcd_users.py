"""Etcd's own users: one per identity, with only the permissions that its role needs.

Always holds:
- Etcd knows its users by the common names of their certificates; no password lets anybody in.
- Storage daemons and admins may do everything: they add members, and sign certificates.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.outcomes import marks_of

_ALL = "root"
"""Etcd's name for the superuser role, and for the user that it requires."""


class EtcdUsers:
    """The users of a cluster's dedicated etcd."""

    def __init__(self, etcd: Etcd, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    async def make_roles(self) -> None:
        """Create the roles, which must exist before users. Idempotent."""
        await self._add(_ALL, _ALL)
        for role in (Role.MOUNT, Role.MONITOR):
            await self._make_role(role)

    async def revoke_former_rights(self) -> None:
        """Take back the right to read the key "\\0", which releases up to 0.4 granted. Idempotent.

        It lets a watch see every key, secrets included.
        Source: etcd's advisory GHSA-xg4h-6gfc-h4m8, fixed in 3.5.33.
        """
        for role in (Role.MOUNT, Role.MONITOR):
            with suppress(UsageError):  # Not granted.
                await self._etcd.administer("RoleRevokePermission", role=self._name(role), key="\0")

    async def require(self) -> None:
        """Enable authentication, so that only users get in. Idempotent."""
        await self._etcd.administer("AuthEnable")

    async def add(self, id_: str, role: Role) -> None:
        """Grant an identity access. Idempotent."""
        is_limited = role in (Role.MOUNT, Role.MONITOR)
        await self._add(id_, self._name(role) if is_limited else _ALL)

    async def remove(self, id_: str) -> None:
        """Deny an identity access, from its next request on. Idempotent."""
        with suppress(UsageError):
            await self._etcd.administer("UserDelete", name=id_)

    def _name(self, role: Role) -> str:
        return f"{self._keys.root}{role.value}"

    async def _make_role(self, role: Role) -> None:
        name = self._name(role)
        with suppress(UsageError):  # Already exists.
            await self._etcd.administer("RoleAdd", name=name)
        await self._allow(name, "READ", self._keys.root)
        if role is Role.MOUNT:
            for key in (*self._keys.of_mounts, marks_of(role.value)):
                await self._allow(name, "READWRITE", key)

    async def _allow(self, role: str, what: str, key: str) -> None:
        """Grant a permission on a key, or on a prefix that ends with `/`."""
        start = key.encode()
        end = start[:-1] + b"0" if key.endswith("/") else b""
        permission = {"permType": what, "key": start, "range_end": end}
        await self._etcd.administer("RoleGrantPermission", name=role, perm=permission)

    async def _add(self, user: str, role: str) -> None:
        with suppress(UsageError):  # Already exists.
            # Only an etcd before 3.4 keeps the password: it knows no users without one.
            await self._etcd.administer("UserAdd", name=user, password=secrets.token_hex())
        await self._etcd.administer("UserGrantRole", user=user, role=role)

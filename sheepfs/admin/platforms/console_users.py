"""Who may use the console: names and hashes of passwords, kept in etcd."""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from binascii import Error as BadBase64
from collections.abc import Mapping
from dataclasses import dataclass

import trio

from sheepfs.admin.base.client import with_catalog
from sheepfs.admin.base.text import excerpt
from sheepfs.core.errors import UnreachableError, UsageError, VdiExistsError, VdiNotFoundError
from sheepfs.core.records import Record
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft

LEAST_PASSWORD, MOST_PASSWORD = 10, 200
_COST, _BLOCK = 2**15, 8
"""Of scrypt: 32 MiB and about a tenth of a second for each guess. Source: RFC 7914."""


@dataclass(frozen=True, slots=True)
class UserRecord(Record):
    """`console-users/<name>`: who may log in."""

    salt: str
    """Base64, as the hash is."""
    hash: str
    """Of the password, by scrypt."""
    is_read_only: bool = False
    created: float = 0.0


def hash_password(password: str, salt: bytes) -> bytes:
    """Hash a password; deliberately slow and memory-hungry."""
    return hashlib.scrypt(
        password.encode(errors="replace"), salt=salt, n=_COST, r=_BLOCK, p=1, maxmem=1 << 26
    )


def is_password_of(user: UserRecord | None, password: str) -> bool:
    """Check a password, taking just as long for an unknown user."""
    try:
        salt = b64decode(user.salt) if user else b"nobody"
        wanted = b64decode(user.hash) if user else b""
    except BadBase64:
        salt = wanted = b""
    found = hash_password(password[:MOST_PASSWORD], salt)
    return hmac.compare_digest(found, wanted)


@with_catalog
async def create_user(
    catalog: Catalog, name: str, *, is_read_only: bool, password: str = ""
) -> tuple[str, UserRecord]:
    """Create a user. Returns the password (generated if none is given) and the record.

    Raises:
        UsageError: a bad name or password.
        VdiExistsError: there is a user of that name.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", name):
        raise UsageError(
            f"name of a user {excerpt(name)}: use up to 64 letters, digits, '.', '_', '@', '-'"
        )
    password = password or secrets.token_urlsafe(15)
    if not LEAST_PASSWORD <= len(password) <= MOST_PASSWORD or not password.isprintable():
        raise UsageError(f"a password has {LEAST_PASSWORD} to {MOST_PASSWORD} printable characters")
    salt = secrets.token_bytes(16)
    hashed = await trio.to_thread.run_sync(hash_password, password, salt)
    record = UserRecord(
        b64encode(salt).decode(), b64encode(hashed).decode(), is_read_only, catalog.records.clock()
    )

    async def decide(draft: Draft) -> None:
        key = catalog.keys.console_users + name
        if await draft.read(key) is not None:
            raise VdiExistsError(f"there is a user {name} already")
        await catalog.secrets.put(draft, key, record)

    await catalog.records.commit(decide)
    return password, record


@with_catalog
async def all_users(catalog: Catalog) -> dict[str, UserRecord]:
    """Return all users by name."""
    return await catalog.secrets.read_all(catalog.keys.console_users, UserRecord.decode)


@with_catalog
async def delete_user(catalog: Catalog, name: str) -> None:
    """Delete a user. Raises VdiNotFoundError: there is none of that name."""

    async def decide(draft: Draft) -> None:
        key = catalog.keys.console_users + name
        if await draft.read(key) is None:
            raise VdiNotFoundError(f"there is no user {excerpt(name)}: sheepctl console user list")
        draft.delete(key)

    await catalog.records.commit(decide)


class UserBook:
    """The console's cache of the users, reloaded on every change and every 5 s.

    It is kept while etcd is unreachable, so users can see the outage; they cannot change anything.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._users: Mapping[str, UserRecord] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow etcd until cancelled; `started` once the users are known."""
        is_known = False
        async with self._catalog.store.watch(self._catalog.keys.console_users) as hints:
            async for _ in hints:
                try:
                    self._users = await all_users(self._catalog)
                except UnreachableError:
                    continue
                if not is_known:
                    task_status.started()
                is_known = True

    @property
    def is_empty(self) -> bool:
        """Whether nobody can log in."""
        return not self._users

    def find(self, name: str) -> UserRecord | None:
        """Return a user."""
        return self._users.get(name)

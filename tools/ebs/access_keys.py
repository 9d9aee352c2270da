"""The access keys that requests are checked against."""

from __future__ import annotations

from ebs.api_errors import from_sheepfs
from sheepfs.admin.platforms.ebs.access_keys import KeyCache
from sheepfs.admin.platforms.ebs.records import KeyRecord
from sheepfs.core.errors import UnreachableError


class KeyRing(KeyCache):
    """The cached keys, with errors that a client can be sent."""

    def find(self, ident: str) -> KeyRecord | None:
        """Return a key. Raises ApiError if etcd has been unreachable for a minute."""
        try:
            return super().find(ident)
        except UnreachableError as error:
            raise from_sheepfs(error) from error

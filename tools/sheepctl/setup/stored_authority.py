"""The cluster's authority, read from the database file of this host's etcd.

An expired certificate opens neither etcd nor a storage daemon, and members of etcd refuse each
other's. The file needs no quorum, and only root and etcd can read it.
"""

from __future__ import annotations

import json
import mmap
import re
from contextlib import suppress
from pathlib import Path

from sheepfs.core.errors import UsageError
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY

DATABASE = "member/snap/db"
_PACKED = re.compile(rb'\{"certificate": "-----BEGIN [ -z]{1,8192}-----\\n"\}')
"""`Authority.pack` as JSON. The database (bbolt) keeps each value in one piece, as it is."""


def stored_authority(data: Path, identity: Path) -> Authority | None:
    """Return an authority that an identity trusts, if etcd's data directory has one.

    Raises UsageError: the identity or the database cannot be read.
    """
    signer = describe(identity).authority
    try:
        trusted = (identity / AUTHORITY).read_text()
        with (
            (data / DATABASE).open("rb") as file,
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
        ):
            values = set(_PACKED.findall(content))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {data / DATABASE}: {error}") from error
    found = []
    for value in values:
        # Free pages have remains of former values, and other clusters may share this etcd.
        with suppress(ValueError, UsageError):
            authority = Authority.unpack(json.loads(value))
            if authority.certificate in trusted:
                found.append(authority)
    # During a rotation, others may not trust the new one yet.
    return max(found, key=lambda authority: authority.id == signer, default=None)

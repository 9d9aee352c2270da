"""The cluster's authority, read from the database file of this host's etcd.

An expired certificate opens neither etcd nor a storage daemon, and members of etcd refuse each
other's. The file needs no quorum, and only root and etcd can read it. This host's copy of the
cluster key opens with its private key, which does not expire.
"""

from __future__ import annotations

import json
import mmap
import re
from contextlib import suppress
from itertools import product
from pathlib import Path

from sheepfs.core.errors import UsageError
from sheepfs.identity.authority import Authority
from sheepfs.identity.cluster_key import SEALED, SealError
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY
from sheepfs.identity.key_holder import PIN_SUFFIX, KeyHolder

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
            sealed = {match[0] for match in SEALED.finditer(content)}
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {data / DATABASE}: {error}") from error
    found = []
    for value in values | _open_authorities(sealed, identity):
        # Free pages have remains of former values, and other clusters may share this etcd.
        with suppress(ValueError, UsageError):
            authority = Authority.unpack(json.loads(value))
            if authority.certificate in trusted:
                found.append(authority)
    # During a rotation, others may not trust the new one yet.
    return max(found, key=lambda authority: authority.id == signer, default=None)


def _open_authorities(sealed: set[bytes], identity: Path) -> set[bytes]:
    """Return the authorities among sealed values, which may include this host's copy of the key."""
    holder = KeyHolder(identity)
    keys = {holder.own.unwrap(value) for value in sealed}
    keys |= {holder.pinned(file.stem) for file in identity.glob(f"*{PIN_SUFFIX}")}
    opened = set()
    for key, label, value in product(filter(None, keys), ("authority", "next-authority"), sealed):
        with suppress(SealError):
            opened.add(key.open(label, value))
    return opened

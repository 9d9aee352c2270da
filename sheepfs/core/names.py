"""Rules for the names of VDIs, snapshots and clusters, and other limits on user input."""

from __future__ import annotations

from collections.abc import Mapping

from sheepfs.core.clustermap import MAX_COPIES
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import MAX_VDI_SIZE, most_bytes_in

MAX_NAME_BYTES = 128
"""Limit for each component of a path."""
MAX_PATH_BYTES = 1024
"""Limit for a whole path, such as `images/100/vm1.raw`."""
DELETED = ".deleted/"
"""Prefix for the ids of VDIs that are deleted and still in use; no folder can have this name."""
MAX_TAG_BYTES = 64
DEFAULT_COPIES = 3
MAX_ATTRIBUTES_BYTES = 80 << 10
"""All user attributes of a VDI or snapshot, names and values: the 50 tags that EC2 allows."""
ORDER = "sheepfs.order"
"""An internal attribute: the order with which a platform has made the disk."""
HANDOVER = "sheepfs.handover"
"""A setting of a VDI or folder, `on` or `off`: other hosts may ask the holder for the VDI."""
INTERNAL = "sheepfs."
"""Prefix of internal attributes, which a copy of a VDI or snapshot does not inherit."""
PARTIAL = INTERNAL + "partial"
"""Attribute of the temporary VDI of a restore that can be resumed: its checkpoint."""
TEMPORARY = INTERNAL + "temporary"
"""Attribute of the VDI that an import or a restore fills: its temporary name, without folders."""
STAND_IN = INTERNAL + "stand-in"
"""Attribute of the temporary VDI in which a restore builds the next contents of an existing one.

Quotas count only the existing VDI. The attribute is removed if a user takes the temporary one.
"""
_INTERNAL_BYTES = 4 << 10
"""Room for internal attributes that users cannot use up: backups and restores need it."""
DIGEST = INTERNAL + "digest"
"""Attribute of a snapshot: its digest, once a backup or a restore has needed it."""
OWN_TAG = INTERNAL + "own-tag"
"""Attribute of a snapshot that a backup or a restore took: the tag that it got then.

No quota refuses such a snapshot.
"""
MADE_BY = INTERNAL + "schedule"
"""Attribute of a snapshot that a schedule took: `SCHEDULE/TAG`."""
TAKEN_FOR = INTERNAL + "backup"
"""Attribute of a snapshot that `backup run` took: the name of the target."""
LOSS = INTERNAL + "loss"
"""Attribute of a snapshot: new with each accepted loss that may change its contents."""


def check_cluster_name(name: str) -> None:
    """Refuse cluster names that cannot be part of a key (UsageError)."""
    if (
        not name
        or len(name) > 64
        or not all(c.isascii() and (c.isalnum() or c in "-_.") for c in name)
    ):
        raise UsageError(f"cluster name {name!r}: use 1 to 64 letters, digits, '-', '_' or '.'")


def check_vdi_name(name: str) -> None:
    """Refuse names that no file of the mount can have, `vm1.raw` or `images/100/vm1.raw`.

    The same holds for folders and links.

    Raises:
        UsageError: says what is wrong.
    """
    if (size := size_of(name)) > MAX_PATH_BYTES:
        raise UsageError(f"name of {size} bytes with its folders: use up to {MAX_PATH_BYTES}")
    if f"{name}/".startswith(DELETED):
        raise UsageError(
            f"name {name!r}: {DELETED!r} is reserved for deleted disks that are still in use"
        )
    for part in name.split("/"):
        if not 1 <= size_of(part) <= MAX_NAME_BYTES:
            raise UsageError(
                f"name {name!r}: each part has 1 to {MAX_NAME_BYTES} bytes, not {size_of(part)}"
            )
        if part in (".", ".."):
            raise UsageError(f"name {name!r} has a part {part!r}")
        if "@" in part:
            raise UsageError(f"name {name!r}: '@' is reserved for snapshots")
        if not part.isprintable():
            raise UsageError(f"name {name!r} has a character that cannot be printed")


def size_of(name: str) -> int:
    """Return how many bytes a name has."""
    return len(name.encode(errors="surrogateescape"))


def folder_of(name: str) -> str:
    """Return the folder that a name is in: `images/100` of `images/100/vm1.raw`; empty: none."""
    return name.rpartition("/")[0]


def check_tag(tag: str) -> None:
    """Refuse snapshot tags that cannot be part of a file name in the mount (UsageError)."""
    size = size_of(tag)
    if not 1 <= size <= MAX_TAG_BYTES:
        raise UsageError(f"snapshot tag of {size} bytes: use 1 to {MAX_TAG_BYTES}")
    if tag.startswith((".", "-")) or "@" in tag or "/" in tag or not tag.isprintable():
        raise UsageError(
            f"snapshot tag {tag!r}: no '@', '/' or control characters, no '.' or '-' in front"
        )
    if tag.endswith(".raw"):
        # `t.raw` of a VDI `vm1` and `t` of `vm1.raw` would be one file in the mount.
        raise UsageError(f"snapshot tag {tag!r}: leave out the .raw")


def check_attributes(attributes: Mapping[str, str]) -> None:
    """Refuse attributes that do not fit in a record (UsageError)."""
    for name in attributes:
        if not name or len(name) > 200 or not name.isprintable():
            raise UsageError(f"attribute name {name!r}: use 1 to 200 printable characters")
    for some, most in (
        (user_attributes(attributes), MAX_ATTRIBUTES_BYTES),
        (attributes, MAX_ATTRIBUTES_BYTES + _INTERNAL_BYTES),
    ):
        size = sum(size_of(name) + size_of(text) for name, text in some.items())
        if size > most:
            raise UsageError(f"attributes of {size} bytes: all together may have {most}")


def is_internal(attribute: str) -> bool:
    """Return whether an attribute is for sheepfs itself, and hidden from users."""
    return attribute.startswith(INTERNAL) and attribute != HANDOVER


def user_attributes(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes that users may see and change."""
    return {name: text for name, text in attributes.items() if not is_internal(name)}


def is_automatic(tag: str, attributes: Mapping[str, str]) -> bool:
    """Return whether a schedule, a backup or a restore took a snapshot, and nobody renamed it."""
    if OWN_TAG in attributes:
        return attributes[OWN_TAG] == tag
    is_of_early_release = TAKEN_FOR in attributes and tag.startswith("backup-")
    return is_of_early_release or attributes.get(MADE_BY, "").endswith(f"/{tag}")


def check_vdi_size(size_bytes: int) -> None:
    """Refuse sizes that a VDI cannot have (UsageError)."""
    if not 0 <= size_bytes <= MAX_VDI_SIZE:
        raise UsageError(f"size of {size_bytes} bytes: a disk has 0 to {MAX_VDI_SIZE} (1 PiB)")


def check_size_in(pool: int, size: int) -> None:
    """Refuse a size that a pool with a device class has no object ids for (UsageError)."""
    if size > (most := most_bytes_in(pool)):
        raise UsageError(f"a disk with a device class has at most {most >> 40} TiB")


def check_copies(copies: int) -> None:
    """Refuse numbers of copies that no pool can have (UsageError)."""
    if not 1 <= copies <= MAX_COPIES:
        raise UsageError(f"{copies} copies: a disk has 1 to {MAX_COPIES}")


def full_name(name: str) -> str:
    """Return the name in the mount for a name from the command line: `vm1` means `vm1.raw`.

    `images/` stays as it is: no VDI can have that name.
    """
    return name if name.endswith((".raw", "/")) else name + ".raw"


def with_suffix(name: str, suffix: str) -> str:
    """Return `vm1-SUFFIX.raw` for `vm1.raw`, shortened to leave room for 35 bytes of suffix."""
    folder, slash, last = name.rpartition("/")
    stem = last.removesuffix(".raw").encode()[: MAX_NAME_BYTES - 40].decode(errors="ignore")
    return f"{folder}{slash}{stem}-{suffix}.raw"


def snapshot_file(name: str, tag: str) -> str:
    """Return the file name of a snapshot: `daily` of `vm1.raw` is `vm1@daily.raw`."""
    stem, suffix = (name[:-4], ".raw") if name.endswith(".raw") else (name, "")
    return f"{stem}@{tag}{suffix}"


def split_name(text: str) -> tuple[str, str]:
    """Return (VDI, tag) for a file name in the mount; the tag is empty for a VDI's own name.

    `vm1@daily.raw` is (`vm1.raw`, `daily`), and so is `vm1.raw@daily`.
    """
    stem, at, tag = text.partition("@")
    if not at:
        return text, ""
    if tag.endswith(".raw"):
        return stem + ".raw", tag[:-4]
    return stem, tag

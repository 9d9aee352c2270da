"""One member's disk in the pack model: one block of a base and of its heir, and the intent log.

It follows `storaged/store`: `Overlay.pending`, the two syncs of an overlay, revocation, replay and
`Sharing.before_change`. A version stands for the block's bytes. All functions are pure.

The rules that packs add:
- A punch is a change like any other: heirs that still point at the block get a copy first.
- So is unpacking. Once a base names a pack, its file may hold other bytes, which an heir reads.
- An heir points at its base until a header that says otherwise is durable.
- A write over a packed block is pending, as over any base.
- Adoption leaves the log's entries alone, and replay makes a logged block the object's own.
"""

from collections import namedtuple
from functools import cache
from itertools import product

OWN, INHERITED, ABSENT = "own", "inherited", "absent"
"""Sources of a block, besides the number of a pack. ABSENT is a missing object's version, too."""
HOLE = "hole"
BASE, HEIR = 0, 1
NAMES = ("base", "heir")
HEIR_VERSION = 100

File = namedtuple("File", "version source pending data headers blocks allowed entry")
"""An object. A disk is a pair of them.

version, source: as in memory.
pending: the source that the header must name until `data` is durable, or None.
data: the block in the object's own file, as the page cache has it.
headers, blocks: the sources and the data that a power cut may leave, in any combination.
allowed: the versions that a crash may leave: the flushed one, and all later ones (I1).
entry: the intent log's unrevoked entry, or None.
"""
Entry = namedtuple("Entry", "version may_be_revoked")


def put(row, i, value):
    return (*row[:i], value, *row[i + 1 :])


def is_pack(source):
    return isinstance(source, int)


def clean_file(version, source, data):
    headers, blocks, allowed = (frozenset([each]) for each in (source, data, version))
    return File(version, source, None, data, headers, blocks, allowed, None)


NO_FILE = clean_file(ABSENT, ABSENT, HOLE)
FIRST_DISK = (clean_file(0, OWN, 0), NO_FILE)


# -- changes --------------------------------------------------------------------------------


def written(file, version, bug):
    """Put a whole block into the object's own file."""
    pending = file.pending if file.source == OWN else file.source
    if is_pack(pending) and bug == "header_claims_hole":
        file, pending = switched(file, version, OWN), None
    return file._replace(
        version=version,
        source=OWN,
        pending=pending,
        data=version,
        blocks=file.blocks | {version},
        allowed=file.allowed | {version},
    )


def switched(file, version, source):
    """Write a header with another source, and no data."""
    return file._replace(
        version=version,
        source=source,
        pending=None,
        headers=file.headers | {source},
        allowed=file.allowed | {version},
    )


def adopted(disk, which, pack, bug):
    file = switched(disk[which], disk[which].version, pack)
    if bug == "adoption_revokes_entries":
        file = file._replace(entry=None)
    return put(disk, which, file)


def copied(disk):
    """Make the heir; it names whatever really has the block."""
    base = disk[BASE]
    return base, switched(NO_FILE, base.version, INHERITED if base.source == OWN else base.source)


def unshared(disk, bug):
    """Make the heir durably independent of the base's file, as `Sharing.before_change` does."""
    base, heir = disk
    is_dependent = INHERITED in heir.headers
    if bug == "pending_heir_forgotten" and heir.pending == INHERITED:
        is_dependent = False
    if bug == "heir_released_before_sync" and is_pack(heir.source):
        is_dependent = False
    if not is_dependent or heir.source == ABSENT:
        return disk
    if heir.source == INHERITED:
        heir = written(heir, heir.version, bug)
    return base, synced(synced(heir, bug), bug)


def replaced(disk, which, version, source, bug):
    """Write, unpack, resync or delete an object."""
    base, heir = disk
    is_repair = (heir.source, heir.version) == (INHERITED, version)
    is_skipped = is_pack(base.source) and (
        (bug == "reclaim_skips_heirs" and source == ABSENT)
        or (bug == "unpack_skips_heirs" and version == base.version)
    )
    if which == BASE and not (is_pack(source) or is_repair or is_skipped):
        disk = unshared(disk, bug)
    if source == OWN:
        return put(disk, which, written(disk[which], version, bug))
    return put(disk, which, switched(disk[which], version, source))


def may_punch(disk, bug):
    base = disk[BASE]
    is_durable = base.headers == {base.source} or bug == "punch_before_header"
    return is_pack(base.source) and is_durable and base.data != HOLE


def punched(disk, bug):
    base, heir = disk if bug == "heir_forgotten_at_punch" else unshared(disk, bug)
    return base._replace(data=HOLE, blocks=base.blocks | {HOLE}), heir


# -- flushes --------------------------------------------------------------------------------


def synced(file, bug):
    """Sync the file, or the directory of a deleted one; then write a header that had to wait."""
    if file.entry and (file.pending is None or bug == "revoke_before_header"):
        file = file._replace(entry=file.entry._replace(may_be_revoked=True))
    data = HOLE if file.source == ABSENT else file.data
    headers = frozenset([file.source, file.pending]) - {None}
    return file._replace(pending=None, data=data, headers=headers, blocks=frozenset([data]))


def may_log(file):
    """Return whether there is an unflushed write, and the object is neither new nor deleted."""
    return file.data == file.version and len(file.allowed) > 1 and ABSENT not in file.allowed


def logged(file):
    return file._replace(entry=Entry(file.version, False), allowed=frozenset([file.version]))


def is_synced(file):
    return file.pending is None and file.headers == {file.source} and file.blocks == {file.data}


def is_clean(file):
    return is_synced(file) and file.entry is None


@cache
def answered(disk, bug):
    """Answer each flush as early as the store could, which asks the most of a crash."""
    files = []
    for file in disk:
        is_flushed = is_clean(file) and (file.source != INHERITED or is_clean(disk[BASE]))
        if bug == "adoption_counts_as_flush" and is_pack(file.source):
            is_flushed = is_synced(file)
        files.append(file._replace(allowed=frozenset([file.version])) if is_flushed else file)
    return tuple(files)


@cache
def checkpointed(disk):
    """Flush the whole store into its files, deletions included."""
    return tuple(
        clean_file(file.version, file.source, HOLE if file.source == ABSENT else file.data)
        for file in disk
    )


def flushed_as_for_a_client(disk):
    """Log writes, sync other changes, and skip deletions."""
    files = []
    for file, clean in zip(disk, checkpointed(disk), strict=True):
        if file.source == OWN and may_log(file):
            files.append(logged(file))
        else:
            files.append(file if file.source == ABSENT else clean)
    return tuple(files)


def flush_steps(disk, has_log, bug):
    """Yield the parts of flushes and checkpoints; anything may happen between them."""
    for which, file in enumerate(disk):
        name = NAMES[which]
        if (after := synced(file, bug)) != file:
            yield f"sync {name}", put(disk, which, after)
        if has_log and may_log(file):
            yield f"log {name}", put(disk, which, logged(file))
        if file.entry and file.entry.may_be_revoked:
            yield f"revoke {name}", put(disk, which, file._replace(entry=None))


# -- crashes --------------------------------------------------------------------------------


def read(source, data, base_data, pack_versions):
    if is_pack(source):
        return pack_versions[source]
    return {OWN: data, INHERITED: base_data, ABSENT: ABSENT}[source]


def may_lose_base(file, source):
    """Return whether any inherited bytes will do: the object is deleted or was never flushed."""
    return source == INHERITED and ABSENT in file.allowed


def _replayed(file, bug):
    """Yield each source and block that a crash and the replay may leave."""
    for source, data in product(file.headers, file.blocks):
        if source == ABSENT:
            yield ABSENT, HOLE
        elif file.entry is None:
            yield source, data
        elif is_pack(source) and bug == "replay_keeps_pack":
            yield source, file.entry.version
        else:
            yield OWN, file.entry.version


@cache
def after_crash(disk, pack_versions, bug):
    """Return each disk that a restart may find; a suspect has the bytes that its source names."""
    found = set()
    for base, heir in product(*(_replayed(file, bug) for file in disk)):
        files = [clean_file(read(*each, base[1], pack_versions), *each) for each in (base, heir)]
        if files[HEIR].version == HOLE and may_lose_base(disk[HEIR], heir[0]):
            files[HEIR] = NO_FILE
        found.add(tuple(files))
    return tuple(sorted(found, key=repr))

"""Which key (`VmSet.vm_key`) each guest of Proxmox VE has. Pure.

Always holds:
- A guest keeps the key that it has, even its VMID from release 0.6, until its UUID changes.
- A VMID alone never passes a key on, because Proxmox VE gives it to the next new guest.
- No two guests get one key, even if they have the same UUID.
Source: docs/internals/finding-vms.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from uuid import NAMESPACE_URL, uuid5

from sheepfs.admin.backup.schedules.proxmox_guests import Guest


class SavedGuest(NamedTuple):
    """What a state disk says of its guest."""

    vmid: str
    uuid: str
    disks: frozenset[int]
    """The ids of the disks that it had, or that were restored in their place."""
    is_vague: bool = False
    """It may be the state of any restored guest with this VMID, whatever `disks` says."""


@dataclass(frozen=True, slots=True)
class History:
    """What is known of guests besides their last sets."""

    saved: Mapping[str, SavedGuest] = field(default_factory=dict)
    """By key, the newest first. Only the state disks that `in_doubt` returns need be read."""
    restored: Collection[int] = ()
    """The disks that a restore has written."""
    before_sets: Collection[int] = ()
    """The disks that only schedules of release 0.5 have taken. Targets list those by VMID."""


def assign(guests: Sequence[Guest], history: History, taken: Collection[str]) -> dict[str, Guest]:
    """Return the guests by their keys, none of which is in `taken`."""
    found: dict[str, Guest] = {}
    waiting = sorted(guests, key=lambda guest: min(disk.id for disk in guest.own or guest.disks))
    # The best claim of any guest comes first, so that a twin never takes the original's key.
    for claims in _by_last_set, _by_state_disk, _by_uuid, _by_oldest_disk:
        keyless = []
        for guest in waiting:
            free = (key for key in claims(guest, history) if key not in found and key not in taken)
            if key := next(free, ""):
                found[key] = guest
            else:
                keyless.append(guest)
        waiting = keyless
    return found


def in_doubt(keyed: Mapping[str, Guest], states: Collection[str], history: History) -> set[str]:
    """Return the state disks that could change what `assign` has returned without any.

    Args:
        states: the keys of the state disks that no other kind of VM has.
    """
    uuids = Counter(guest.uuid for guest in keyed.values() if guest.uuid)
    doubtful = {key for key, guest in keyed.items() if guest.uuid not in ("", key)}
    for key, guest in keyed.items():
        is_restored = any(disk.id in history.restored for disk in guest.disks)
        if not guest.former and (key not in states or is_restored or uuids[guest.uuid] > 1):
            doubtful.update(each for each in states if not (each in keyed and keyed[each].former))
            break
    return doubtful.intersection(states)


def _by_last_set(guest: Guest, history: History) -> Iterator[str]:
    if guest.former:
        key = guest.former.vm_key
    elif any(disk.id in history.before_sets for disk in guest.own):
        key = guest.vmid
    else:
        return
    saved = history.saved.get(key)
    if key == guest.uuid or not (saved and saved.uuid and guest.uuid) or saved.uuid == guest.uuid:
        yield key


def _by_state_disk(guest: Guest, history: History) -> Iterator[str]:
    """Recognise a guest whose disks are new: it was restored, or its disks were moved."""
    own = {disk.id for disk in guest.own}
    is_restored = not own.isdisjoint(history.restored)
    likely = []
    for key, saved in history.saved.items():
        can_compare = bool(saved.uuid and guest.uuid)
        if saved.vmid != guest.vmid or (can_compare and saved.uuid != guest.uuid):
            continue
        if own & saved.disks:
            yield key
        elif can_compare or (is_restored and saved.is_vague):
            likely.append(key)
    yield from likely


def _by_uuid(guest: Guest, _: History) -> Iterator[str]:
    yield from filter(None, [guest.uuid])


def _by_oldest_disk(guest: Guest, _: History) -> Iterator[str]:
    """Make up a UUID, which every host computes alike. A disk's id is never given out again."""
    oldest = min(guest.own or guest.disks, key=lambda disk: disk.id)
    seed = f"{guest.vmid}/{oldest.id}/{oldest.created}"
    yield str(uuid5(NAMESPACE_URL, seed))
    yield str(uuid5(NAMESPACE_URL, f"{seed}/{guest.host}"))

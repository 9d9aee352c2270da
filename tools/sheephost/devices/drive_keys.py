"""The key of an encrypted drive: a file on its host, and sealed copies in its own header.

Always holds:
- A key is stored or sealed only after the drive has accepted it.
- No key file is deleted, and none is replaced unless the drive refuses it.
- A sealed copy is deleted only after the copy for the current cluster key has been read back, and
  that key has been shown to restore the cluster from the drive.
Source: docs/internals/secrets.md.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.quoting import quoted
from sheepfs.identity import files
from sheepfs.identity.cluster_key import ClusterKey, SealError, sealed_by
from sheepfs.runtime import durable
from sheephost.devices import crypttab, luks
from sheephost.machine.files import explaining
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine

KEY_BYTES = 64
TOKEN_TYPE, TOKEN_FORMAT = "sheepfs", 1
_SEAL_LABEL = "drive key"


class LockedError(UsageError):
    """This host has no key that opens a drive."""


@dataclass(frozen=True, slots=True)
class Keyring:
    """A cluster's keys, as far as drives need them.

    Attributes:
        cluster: its id.
        known: by id, all keys with which it may have sealed a drive's key.
        saved_id: of the key that the administrator has saved last.
    """

    cluster: str
    current: ClusterKey
    known: Mapping[str, ClusterKey] = field(default_factory=dict)
    saved_id: str = ""

    @property
    def sealing(self) -> dict[str, ClusterKey]:
        """The keys that must open each drive, by id."""
        saved = {id_: key for id_, key in self.known.items() if id_ == self.saved_id}
        return {self.current.id: self.current, **saved}

    def is_retired(self, key_id: str) -> bool:
        """Return whether a key was replaced by one that is saved.

        An unknown or later key is never retired. This host may have missed a rotation, or the
        metadata may be restored from before one.
        """
        key = self.known.get(key_id)
        is_older = key is not None and key.generation < self.current.generation
        return is_older and self.saved_id == self.current.id


class SealedCopy(NamedTuple):
    """One token of sheepfs in a header."""

    number: int
    cluster: str
    sealed: bytes

    @property
    def key_id(self) -> str:
        """The cluster key that opens it."""
        return sealed_by(self.sealed)

    def opened(self, keys: Mapping[str, ClusterKey]) -> bytes | None:
        """Return the drive's key; None if none of these keys opens this copy."""
        with suppress(KeyError, SealError):
            return keys[self.key_id].open(_SEAL_LABEL, self.sealed)
        return None


def offer(machine: Machine, keys: Iterable[ClusterKey]) -> None:
    """Let this machine open the drives whose keys are sealed with any of these."""
    machine.cluster_keys.update({key.id: key for key in keys})


def has_tokens(header: luks.Header) -> bool:
    """Return whether sheepfs has sealed a key in a header, in any format."""
    return any(token.get("type") == TOKEN_TYPE for token in header.tokens.values())


def sealed_copies(header: luks.Header) -> list[SealedCopy]:
    """Return a header's tokens of the format that this version knows."""
    return [
        SealedCopy(number, str(token.get("cluster")), str(token.get("sealed")).encode())
        for number, token in header.tokens.items()
        if (token.get("type"), token.get("format")) == (TOKEN_TYPE, TOKEN_FORMAT)
    ]


def key_file(machine: Machine, uuid: str) -> Path:
    """Return where this host keeps the key of the drive with this UUID."""
    return machine.drive_keys / f"{uuid}.key"


def store(machine: Machine, uuid: str, key: bytes) -> None:
    """Write a key file, atomically and durably. Raises SheepError."""
    path = key_file(machine, uuid)
    new = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    _make_directory(machine)
    files.write(new, key, 0o600)
    with explaining(f"cannot write {path}"):
        durable.replace(new, path)


def _make_directory(machine: Machine) -> None:
    with explaining(f"cannot make {machine.drive_keys}"):
        durable.make_directories(machine.drive_keys, 0o700)


def key_of(machine: Machine, device: Path, header: luks.Header) -> bytes:
    """Return a key that a drive accepts. Raises LockedError, or another SheepError."""
    tried = set()
    for key in _candidates(machine, header):
        if key not in tried and luks.accepts(machine, device, key):
            return key
        tried.add(key)
    raise LockedError(f"{device} is encrypted, and {_why_locked(machine, device, header)}")


def _candidates(machine: Machine, header: luks.Header) -> Iterator[bytes]:
    line = crypttab.line_of(machine, header.uuid)
    for path in filter(None, (key_file(machine, header.uuid), line and line.key_file)):
        with suppress(OSError):
            if key := path.read_bytes():
                yield key
    yield from filter(None, (copy.opened(machine.cluster_keys) for copy in sealed_copies(header)))


def _why_locked(machine: Machine, device: Path, header: luks.Header) -> str:
    copies = sealed_copies(header)
    if any(copy.key_id in machine.cluster_keys or not copy.key_id for copy in copies):
        return (
            "the right cluster key does not open it: its header is damaged, or its key slots were"
            " erased. Its node's data must come from the other copies"
        )
    if not copies and has_tokens(header):
        return "a newer version of sheepfs has sealed its key: upgrade this host"
    if not copies:
        return (
            "its header has no copy of its key. The host that used it has the key in"
            f" {machine.drive_keys}"
        )
    needed = " or ".join(sorted({copy.key_id for copy in copies}))
    instead = f", not {' or '.join(sorted(machine.cluster_keys))}" if machine.cluster_keys else ""
    return (
        f"needs the cluster key {needed}{instead}. It belongs to cluster {copies[0].cluster}. Give"
        f" the saved key: sheepctl drive open {quoted(device)} --key FILE"
    )


def seal(machine: Machine, device: Path, keyring: Keyring, *, keeps_retired: bool = False) -> None:
    """Let the current and the saved cluster key open a drive, and no retired one.

    Args:
        keeps_retired: the drive's copy of the metadata may still need a retired key.

    Raises:
        SheepError: each key that should open the drive, and did so before, still does.
    """
    offer(machine, keyring.known.values())
    _make_directory(machine)
    # Tokens are deleted by number, and another process could give a number to a new token.
    # Each drive has a lock of its own, so that one which hangs holds up no other.
    with exclusively(machine.drive_keys / f".{luks.read_header(machine, device).uuid}.lock"):
        header, wanted = luks.read_header(machine, device), keyring.sealing
        key = key_of(machine, device, header)

        def good_copies() -> list[SealedCopy]:
            own = (copy for copy in sealed_copies(header) if copy.cluster == keyring.cluster)
            return [copy for copy in own if copy.opened(wanted) == key]

        for id_ in sorted(wanted.keys() - {copy.key_id for copy in good_copies()}):
            token = {"type": TOKEN_TYPE, "keyslots": [], "format": TOKEN_FORMAT}
            sealed = wanted[id_].seal(_SEAL_LABEL, key).decode()
            luks.add_token(machine, device, {**token, "cluster": keyring.cluster, "sealed": sealed})
            header = luks.read_header(machine, device)
        good = good_copies()
        if wanted.keys() != {copy.key_id for copy in good}:
            raise TerminalError(f"the header of {device} has not kept the sealed key")
        for copy in set(sealed_copies(header)).difference(good):
            is_broken = copy.key_id in wanted or not copy.key_id
            may_go = keyring.is_retired(copy.key_id) and not keeps_retired
            if is_broken or may_go or copy.cluster != keyring.cluster:
                luks.remove_token(machine, device, copy.number)

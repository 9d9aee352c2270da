"""Proving that the next boot unlocks an encrypted drive, and mending what would prevent that.

The proof takes the boot's path: systemd's generator, the mapping's line in crypttab, the key file
that this line names, and the header's key slots. It writes nothing.

Always holds: only sheepctl's own key file and line are mended, and only with a key that the drive
has accepted. Nothing is changed once the administrator keeps the key elsewhere.
Source: crypttab(5).
"""

from __future__ import annotations

import os
from pathlib import Path

from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.quoting import quoted
from sheephost.devices import crypttab, drive_keys, encrypted_drives, luks
from sheephost.machine import config_files
from sheephost.machine.machine import Machine

_MOST_KEY_BYTES = 8 << 20
"""cryptsetup's limit."""
_HARMFUL = {"plain", "swap", "tmp", "tcrypt", "bitlk", "header", "read-only", "readonly"}
"""With any of these options, the boot makes no writable mapping from the drive's own header."""
_KEY_DEVICES = {"tpm2-device", "fido2-device", "pkcs11-uri"}
_LINKS = {"LABEL": "by-label", "PARTUUID": "by-partuuid", "PARTLABEL": "by-partlabel"}
_UPKEEP = "run `sheepctl host upkeep` as root"


class StaysLockedError(TerminalError):
    """The next boot will not unlock a drive. `remedy` is what to do on its host."""

    def __init__(self, why: str, remedy: str) -> None:
        super().__init__(why)
        self.remedy = remedy


class UnknownError(TerminalError):
    """The administrator's key file is out of this process's reach, but perhaps not the boot's."""


def move_data_away(node: int) -> str:
    """Return the remedy for a drive that is unlocked, but that nothing can unlock again."""
    return (
        "unless you can bring its key or its header back, move its data while it is unlocked:"
        f" `sheepctl drive replace {node} NEW_DEVICE`"
    )


def keep_unlockable(machine: Machine, device: Path, header: luks.Header, node: int) -> str:
    """Make sure that the boot unlocks a drive which is unlocked now. Blocks.

    Returns what was wrong and is mended now; empty if nothing was.

    Raises:
        StaysLockedError: it cannot be mended from here.
        SheepError: it cannot be told.
    """
    name = _name_at_boot(machine, device, header)
    if problem := _problem(machine, device, header, name):
        _mend(machine, device, header, name, node, problem)
    try:
        encrypted_drives.check_host(machine)
    except UsageError as error:
        raise StaysLockedError(str(error), f"install what is missing, and {_UPKEEP}") from error
    return problem


def _name_at_boot(machine: Machine, device: Path, header: luks.Header) -> str:
    """Return the mapping's present name, unless the administrator has prepared another."""
    mapping, line = luks.mapping_of(machine, device), crypttab.line_of(machine, header.uuid)
    name = mapping.name if mapping else encrypted_drives.name_of(header)
    return line.name if line and not _is_in_fstab(machine, name) else name


def _is_in_fstab(machine: Machine, name: str) -> bool:
    return any(words[0] == str(machine.mapper / name) for words in config_files.rows(machine.fstab))


def _problem(machine: Machine, device: Path, header: luks.Header, name: str) -> str:
    """Return why the boot would fail to make this mapping; empty if it would not."""
    if not header.slots:
        return "its header has no key slot"
    entries = crypttab.entries(machine)
    entry = next((each for each in entries if each.name == name), None)
    if entry is None:
        return f"{machine.crypttab} has no line for {name}"
    its_line = f"its line in {machine.crypttab}"
    if not _names_drive(machine, entry.source, device, header):
        return f"{its_line} names {entry.source}, which is not this drive"
    for other in entries:
        if other.name != name and _names_drive(machine, other.source, device, header):
            return f"{machine.crypttab} also unlocks it as {other.name}"
    if harmful := sorted(_HARMFUL.intersection(entry.options)):
        return f"{its_line} has the option {harmful[0]}"
    # A mount would ask for the mapping.
    if "noauto" in entry.options and not _is_in_fstab(machine, name):
        return f"{its_line} has the option noauto"
    if entry.key_file:
        return _key_problem(machine, device, header, entry.key_file, entry)
    # sheepctl makes one slot, with a key that nobody can type. Any other is the administrator's.
    has_other_slot = len(header.slots) > 1 or name != encrypted_drives.name_of(header)
    has_other_source = "headless" not in entry.options or _KEY_DEVICES.intersection(entry.options)
    if has_other_slot and has_other_source:
        return ""
    if implied := crypttab.implied_key_file(machine, name):
        return _key_problem(machine, device, header, implied, entry)
    return f"{its_line} names no key file"


def _names_drive(machine: Machine, source: str, device: Path, header: luks.Header) -> bool:
    kind, _, value = source.partition("=")
    value = value.strip("\"'")
    if kind == "UUID":
        return value == header.uuid
    path = machine.dev / "disk" / _LINKS[kind] / value if kind in _LINKS else Path(source)
    return path.resolve() == device.resolve()


def _key_problem(
    machine: Machine, device: Path, header: luks.Header, file: Path, entry: crypttab.Entry
) -> str:
    try:
        offset = int(entry.options.get("keyfile-offset", 0))
        size = int(entry.options.get("keyfile-size", 0)) or _MOST_KEY_BYTES
        slot = int(entry.options["key-slot"]) if "key-slot" in entry.options else None
    except ValueError:
        return f"its line in {machine.crypttab} has an option with a bad number"
    if ":" in str(file):
        raise UnknownError(f"its key file {file} is on another device")
    try:
        with file.open("rb") as opened:
            opened.seek(offset)
            key = opened.read(size)
    except OSError as error:
        why = f"its key file {file} cannot be read ({error.strerror})"
        if isinstance(error, PermissionError) and file != drive_keys.key_file(machine, header.uuid):
            raise UnknownError(why) from error
        return why
    if not key:
        return f"its key file {file} is empty"
    if slot not in (None, *header.slots):
        return f"its header has no key slot {slot}"
    if not luks.accepts(machine, device, key, slot):
        return f"its key file {file} does not open it"
    return ""


def _is_key_kept_elsewhere(machine: Machine, header: luks.Header, name: str) -> bool:
    """Return whether the administrator has chosen another source for a drive's key.

    That source may be there only during the boot. The key must not return to the system drive.
    """
    has_own_file = os.path.lexists(drive_keys.key_file(machine, header.uuid))
    for entry in crypttab.entries(machine):
        if entry.name != name and header.uuid not in entry.source:
            continue
        file = entry.key_file or crypttab.implied_key_file(machine, entry.name)
        if file and file.parent != machine.drive_keys:
            return True
        if not file and not has_own_file:
            return True
    return False


def _mend(
    machine: Machine, device: Path, header: luks.Header, name: str, node: int, problem: str
) -> None:
    """Raises StaysLockedError unless the proof succeeds afterwards."""
    if not header.slots:
        raise StaysLockedError(problem, move_data_away(node))
    try:
        key = drive_keys.key_of(machine, device, header)
    except drive_keys.LockedError as error:
        raise StaysLockedError(f"{problem}. {error}", move_data_away(node)) from error
    own_file = drive_keys.key_file(machine, header.uuid)
    if name != encrypted_drives.name_of(header) or _is_key_kept_elsewhere(machine, header, name):
        remedy = (
            f"mend that, and {_UPKEEP}. If its key file is lost, `sheepctl drive open"
            f" {quoted(device)} --key FILE` writes the key to {own_file}"
        )
        raise StaysLockedError(problem, remedy)
    try:
        drive_keys.store(machine, header.uuid, key)
        if _problem(machine, device, header, name):
            crypttab.replace(machine, name, header.uuid, own_file)
    except SheepError as error:
        # The daily upkeep's sandbox lets it write key files, but not crypttab.
        raise StaysLockedError(f"{problem}, and the upkeep {error}", _UPKEEP) from error
    if left := _problem(machine, device, header, name):
        raise StaysLockedError(left, f"mend that, and {_UPKEEP}")

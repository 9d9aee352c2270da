"""LUKS2 headers and dm-crypt mappings, through `cryptsetup`.

Always holds:
- A key reaches cryptsetup only on its standard input, so no argument or error has one.
- Reading a header or trying a key writes nothing to the drive.
Source: cryptsetup(8), and the LUKS2 on-disk format specification.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sheepfs.core.errors import MALFORMED, TerminalError, UsageError
from sheephost.machine.machine import Machine

PATIENCE_S = 120.0
_WRONG_KEY = 2
"""cryptsetup's exit code."""
_ONLY_READ = "--disable-locks"
"""With locks, any command overwrites a damaged copy of the header with the other copy."""


class WrongKeyError(TerminalError):
    """No key slot accepts the key."""


@dataclass(frozen=True, slots=True)
class Header:
    """What a LUKS header tells without a key.

    Attributes:
        subsystem: a second label.
        data_offset_bytes: where the encrypted data begins.
        tokens: by their numbers.
        slots: the numbers of the key slots in use.
    """

    uuid: str
    label: str = ""
    subsystem: str = ""
    data_offset_bytes: int = 0
    tokens: Mapping[int, Mapping[str, Any]] = field(default_factory=dict)
    slots: tuple[int, ...] = ()


def read_header(machine: Machine, device: Path) -> Header:
    """Read the header of an encrypted device. Raises SheepError."""
    try:
        dump = _cryptsetup(machine, "luksDump", _ONLY_READ, device)
        pairs = re.findall(r"^(\w+):[ \t]*(?:\(no \w+\)|(.*))$", dump, re.MULTILINE)
        fields: dict[str, str] = dict(pairs)
        if fields["Version"] != "2":
            return Header(fields["UUID"])
        as_json = _cryptsetup(machine, "luksDump", _ONLY_READ, "--dump-json-metadata", device)
        metadata = json.loads(as_json)
        offset = min(int(segment["offset"]) for segment in metadata["segments"].values())
        tokens = {int(number): token for number, token in metadata["tokens"].items()}
        slots = tuple(map(int, metadata["keyslots"]))
        return Header(fields["UUID"], fields["Label"], fields["Subsystem"], offset, tokens, slots)
    except UsageError:
        raise
    except (TerminalError, *MALFORMED) as error:
        raise TerminalError(
            f"{device} is encrypted, but its LUKS header is damaged or cannot be read ({error})"
        ) from error


def create(
    machine: Machine, device: Path, key: bytes, uuid: str, label: str, subsystem: str
) -> None:
    """Write a new header over whatever a device has. Raises SheepError, also if it is in use."""
    # The key is random, so stretching it would only cost time and memory at each boot.
    quick = "--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"
    names = f"--uuid={uuid}", f"--label={label}", f"--subsystem={subsystem}"
    options = "-q", "--type=luks2", *quick, *names
    _cryptsetup(machine, "luksFormat", *options, "-d-", device, given=key)


def relabel(machine: Machine, device: Path, label: str, subsystem: str) -> None:
    """Change both labels of a header. Raises SheepError."""
    _cryptsetup(machine, "config", f"--label={label}", f"--subsystem={subsystem}", device)


def accepts(machine: Machine, device: Path, key: bytes, slot: int | None = None) -> bool:
    """Return whether a key opens a device, by any key slot or a given one. Raises SheepError."""
    only = [] if slot is None else [f"--key-slot={slot}"]
    try:
        options = _ONLY_READ, "--test-passphrase", *only
        _cryptsetup(machine, "open", *options, "-d-", device, given=key)
    except WrongKeyError:
        return False
    return True


def add_token(machine: Machine, device: Path, token: Mapping[str, Any]) -> None:
    """Store a token in a header, beside those that it has. Raises SheepError."""
    _cryptsetup(machine, "token", "import", device, given=json.dumps(token).encode())


def remove_token(machine: Machine, device: Path, number: int) -> None:
    """Delete a token. Raises SheepError."""
    _cryptsetup(machine, "token", "remove", f"--token-id={number}", device)


def open_as(machine: Machine, device: Path, name: str, key: bytes) -> Path:
    """Unlock a device, and return its mapping. Raises SheepError."""
    _cryptsetup(machine, "open", "--allow-discards", "-d-", device, name, given=key)
    return machine.mapper / name


def close(machine: Machine, name: str) -> None:
    """End a mapping, or have it end when its last user does. Raises SheepError."""
    if (machine.mapper / name).exists():
        try:
            _cryptsetup(machine, "close", name)
        except TerminalError:
            _cryptsetup(machine, "close", "--deferred", name)


def mapping_of(machine: Machine, device: Path) -> Path | None:
    """Return the mapping that shows a device decrypted; None if it has none. Reads no drive."""
    with suppress(OSError):
        for holder in _in_sysfs(machine, device).glob("holders/dm-*"):
            if (holder / "dm/uuid").read_text().startswith("CRYPT-LUKS"):
                return machine.mapper / (holder / "dm/name").read_text().strip()
    return None


def open_devices(machine: Machine) -> dict[str, Path]:
    """Return this host's unlocked LUKS2 devices, by their headers' UUIDs without hyphens."""
    found = {}
    for mapping in machine.sysfs.glob("dev/block/*/dm/uuid"):
        with suppress(OSError, ValueError):  # It was closed meanwhile, or has lost its drive.
            if named := re.match(r"CRYPT-LUKS2-([0-9a-f]{32})-", mapping.read_text()):
                (below,) = mapping.parents[1].glob("slaves/*")
                found[named[1]] = machine.dev / below.name
    return found


def _in_sysfs(machine: Machine, device: Path) -> Path:
    number = machine.device_number(device)
    return machine.sysfs / f"dev/block/{os.major(number)}:{os.minor(number)}"


def _cryptsetup(machine: Machine, *words: str | Path, given: bytes = b"") -> str:
    """Run cryptsetup, and return what it prints. Raises SheepError."""
    line = ["cryptsetup", *map(str, words)]
    try:
        # Ctrl-C must leave no header half written.
        done = machine.execute_apart(line, given, PATIENCE_S)
    except TimeoutError:
        raise TerminalError(f"{' '.join(line)} hangs: check the drive") from None
    except OSError as error:
        raise UsageError(
            f"encrypted drives need cryptsetup ({error.strerror}): apt-get install cryptsetup-bin"
        ) from error
    if done.returncode:
        reason = " ".join(done.stderr.split()) or "no reason given"
        kind = WrongKeyError if done.returncode == _WRONG_KEY else TerminalError
        raise kind(f"cryptsetup {words[0]} failed: {reason}")
    return done.stdout

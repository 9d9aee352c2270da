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
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sheepfs.core.errors import MALFORMED, TerminalError, UsageError

MAPPER = Path("/dev/mapper")
PATIENCE_S = 120.0
_BLOCK_DEVICES = Path("/sys/dev/block")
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


def read_header(device: Path) -> Header:
    """Read the header of an encrypted device. Raises SheepError."""
    try:
        dump = _cryptsetup("luksDump", _ONLY_READ, device)
        pairs = re.findall(r"^(\w+):[ \t]*(?:\(no \w+\)|(.*))$", dump, re.MULTILINE)
        fields: dict[str, str] = dict(pairs)
        if fields["Version"] != "2":
            return Header(fields["UUID"])
        metadata = json.loads(_cryptsetup("luksDump", _ONLY_READ, "--dump-json-metadata", device))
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


def create(device: Path, key: bytes, uuid: str, label: str, subsystem: str) -> None:
    """Write a new header over whatever a device has. Raises SheepError, also if it is in use."""
    # The key is random, so stretching it would only cost time and memory at each boot.
    quick = "--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"
    names = f"--uuid={uuid}", f"--label={label}", f"--subsystem={subsystem}"
    _cryptsetup("luksFormat", "-q", "--type=luks2", *quick, *names, "-d-", device, given=key)


def relabel(device: Path, label: str, subsystem: str) -> None:
    """Change both labels of a header. Raises SheepError."""
    _cryptsetup("config", f"--label={label}", f"--subsystem={subsystem}", device)


def accepts(device: Path, key: bytes, slot: int | None = None) -> bool:
    """Return whether a key opens a device, by any key slot or a given one. Raises SheepError."""
    only = [] if slot is None else [f"--key-slot={slot}"]
    try:
        _cryptsetup("open", _ONLY_READ, "--test-passphrase", *only, "-d-", device, given=key)
    except WrongKeyError:
        return False
    return True


def add_token(device: Path, token: Mapping[str, Any]) -> None:
    """Store a token in a header, beside those that it has. Raises SheepError."""
    _cryptsetup("token", "import", device, given=json.dumps(token).encode())


def remove_token(device: Path, number: int) -> None:
    """Delete a token. Raises SheepError."""
    _cryptsetup("token", "remove", f"--token-id={number}", device)


def open_as(device: Path, name: str, key: bytes) -> Path:
    """Unlock a device, and return its mapping. Raises SheepError."""
    _cryptsetup("open", "--allow-discards", "-d-", device, name, given=key)
    return MAPPER / name


def close(name: str) -> None:
    """End a mapping, or have it end when its last user does. Raises SheepError."""
    if (MAPPER / name).exists():
        try:
            _cryptsetup("close", name)
        except TerminalError:
            _cryptsetup("close", "--deferred", name)


def mapping_of(device: Path) -> Path | None:
    """Return the mapping that shows a device decrypted; None if it has none. Reads no drive."""
    with suppress(OSError):
        for holder in _in_sysfs(device).glob("holders/dm-*"):
            if (holder / "dm/uuid").read_text().startswith("CRYPT-LUKS"):
                return MAPPER / (holder / "dm/name").read_text().strip()
    return None


def open_devices() -> dict[str, Path]:
    """Return this host's unlocked LUKS2 devices, by their headers' UUIDs without hyphens."""
    found = {}
    for mapping in _BLOCK_DEVICES.glob("*/dm/uuid"):
        with suppress(OSError, ValueError):  # It was closed meanwhile, or has lost its drive.
            if named := re.match(r"CRYPT-LUKS2-([0-9a-f]{32})-", mapping.read_text()):
                (below,) = mapping.parents[1].glob("slaves/*")
                found[named[1]] = Path("/dev", below.name)
    return found


def _in_sysfs(device: Path) -> Path:
    number = device.stat().st_rdev
    return _BLOCK_DEVICES / f"{os.major(number)}:{os.minor(number)}"


def _cryptsetup(*words: str | Path, given: bytes = b"") -> str:
    """Run cryptsetup, and return what it prints. Raises SheepError."""
    line, pipe = ["cryptsetup", *map(str, words)], subprocess.PIPE
    try:
        # In a session of its own, so that Ctrl-C leaves no header half written.
        process = subprocess.Popen(
            line, stdin=pipe, stdout=pipe, stderr=pipe, env={**os.environ, "LC_ALL": "C"},
            start_new_session=True,
        )  # fmt: skip
    except OSError as error:
        raise UsageError(
            f"encrypted drives need cryptsetup ({error.strerror}): apt-get install cryptsetup-bin"
        ) from error
    try:
        printed, complaint = process.communicate(given, PATIENCE_S)
    except subprocess.TimeoutExpired:
        process.kill()  # It is not waited for, because a process on a hung drive never ends.
        raise TerminalError(f"{' '.join(line)} hangs: check the drive") from None
    if process.returncode:
        reason = " ".join(complaint.decode(errors="replace").split()) or "no reason given"
        kind = WrongKeyError if process.returncode == _WRONG_KEY else TerminalError
        raise kind(f"cryptsetup {words[0]} failed: {reason}")
    return printed.decode(errors="replace")

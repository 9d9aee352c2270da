"""Making an encrypted drive, and unlocking it on this host: for a moment, or at each boot.

Always holds:
- A new header is marked as unfinished until the drive has its file system. An unfinished drive is
  never mounted, so it can always be made anew. A finished header is never overwritten.
- A drive has its key file, and the sealed copies if the cluster has a key, before it has data.
- A header is finished only after each byte behind it was overwritten, or read and found blank.
  The one exception, a drive that was only sampled, says so in its header for good.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.quoting import quoted
from sheepfs.runtime.feedback import note, progress
from sheephost.devices import crypttab, devices, drive_keys, luks
from sheephost.devices.drive_keys import Keyring
from sheephost.machine.files import explaining, write
from sheephost.machine.machine import Machine

LABEL = "sheepfs"
"""Marks a header or a file system created here, so that a retry never reformats it."""
UNFINISHED, UNWIPED = "unfinished", "unfinished, not overwritten"
"""A new header's subsystem. With the second, the drive may still have plain data."""
SAMPLED = "only sampled for old data"
"""The subsystem of a finished header, if the drive was neither checked nor overwritten."""
_UPKEEP_ACCESS = """\
# Written by sheepctl. The upkeep seals the keys of encrypted drives in their headers.
[Service]
PrivateDevices=no
DeviceAllow=block-* rw
ReadWritePaths=-/etc/sheepfs/drive-keys -/run/cryptsetup
"""
_PREFIX = "sheepfs-"
_OWN_NAME = re.compile(_PREFIX + r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The prefix alone is not enough: an administrator may call a mapping `sheepfs-1`."""
_PIECE_BYTES = 8 << 20


def check_host(machine: Machine) -> None:
    """Raise UsageError if this host could not make an encrypted drive, or unlock it at boot."""
    missing = ["cryptsetup-bin"] if machine.missing_programs("cryptsetup") else []
    generators = (units.with_name("system-generators") for units in machine.unit_dirs)
    if not any((each / "systemd-cryptsetup-generator").exists() for each in generators):
        missing.append("systemd-cryptsetup")
    if missing:
        raise UsageError(f"encrypted drives need more: apt-get install {' '.join(missing)}")
    if not ((machine.sysfs / "module/dm_crypt").exists() or _can_load(machine, "dm-crypt")):
        raise UsageError("encrypted drives need the module dm-crypt, which this kernel lacks")


def _can_load(machine: Machine, module: str) -> bool:
    if machine.missing_programs("modprobe"):
        return False
    return machine.execute(["modprobe", "-q", "--dry-run", module]).returncode == 0


def is_luks(signatures: list[str]) -> bool:
    """Return whether a device is encrypted. With other signatures, its header is a leftover."""
    return bool(signatures) and all(each.startswith("crypto_LUKS") for each in signatures)


def is_ours(header: luks.Header) -> bool:
    """Return whether sheepctl has made a header, or has adopted it."""
    return header.label == LABEL or drive_keys.has_tokens(header)


def is_unfinished(header: luks.Header) -> bool:
    """Return whether `encrypt` was interrupted on a drive, which so has no node."""
    return header.label == LABEL and header.subsystem in (UNFINISHED, UNWIPED)


def name_of(header: luks.Header) -> str:
    """Return the name of a drive's mapping. Unlike the drive's own name, it never changes."""
    return f"{_PREFIX}{header.uuid}"


def own_mapping(machine: Machine, device: Path) -> Path | None:
    """Return a drive's mapping if sheepctl has named it. Reads no drive."""
    mapping = luks.mapping_of(machine, device)
    return mapping if mapping and _OWN_NAME.fullmatch(mapping.name) else None


def drive_below(machine: Machine, path: Path) -> Path:
    """Return the drive that one of sheepctl's mappings shows; any other path as it is."""
    for device in luks.open_devices(machine).values() if machine.is_device(path) else ():
        if (mapping := own_mapping(machine, device)) and mapping.resolve() == path.resolve():
            return device
    return path


def refuse_administrators(machine: Machine, device: Path, header: luks.Header) -> None:
    """Raise UsageError if the administrator unlocks a drive under a name of their own."""
    line, mapping = crypttab.line_of(machine, header.uuid), luks.mapping_of(machine, device)
    for name in (line and line.name, mapping and mapping.name):
        if name and name != name_of(header):
            raise UsageError(
                f"{device} is encrypted, and this host unlocks it as {name}: name"
                f" {quoted(machine.mapper / name)} instead"
            )


def may_have_plain_data(header: luks.Header | None) -> bool:
    """Return whether a drive that is to be encrypted, and has this header, needs `overwrite`."""
    return header is None or header.subsystem == UNWIPED


def begin(machine: Machine, device: Path, uuid: str) -> None:
    """Replace what a drive has by an unfinished header, for `encrypt`. Raises SheepError."""
    luks.create(machine, device, secrets.token_bytes(drive_keys.KEY_BYTES), uuid, LABEL, UNWIPED)


def encrypt(
    machine: Machine,
    device: Path,
    former: luks.Header | None,
    keyring: Keyring | None,
    uuid: str = "",
    check_cancelled: Callable[[], None] = lambda: None,
    *,
    trusts_samples: bool = False,
) -> None:
    """Erase a drive, and give it an empty, encrypted file system. Raises SheepError.

    Args:
        former: the header that it has now.
        keyring: None while the cluster is being made, and has no key yet.
        uuid: of the new header; empty for a random one.
        check_cancelled: is called often while the drive is overwritten, and may raise.
        trusts_samples: a drive that looks blank is not read whole.
    """
    if former and not is_unfinished(former):
        raise TerminalError(f"{device} is encrypted already, and is left as it is")
    if former:
        luks.close(machine, name_of(former))
    overwrites = may_have_plain_data(former)
    uuid, key = uuid or str(uuid4()), secrets.token_bytes(drive_keys.KEY_BYTES)
    luks.create(machine, device, key, uuid, LABEL, UNWIPED if overwrites else UNFINISHED)
    start_bytes = luks.read_header(machine, device).data_offset_bytes
    is_sampled = overwrites and trusts_samples and devices.looks_blank(device, start_bytes)
    if overwrites and not is_sampled:
        overwrite(device, start_bytes, check_cancelled)
        luks.relabel(machine, device, LABEL, UNFINISHED)
    drive_keys.store(machine, uuid, key)
    if keyring:
        drive_keys.seal(machine, device, keyring)
    with unlocked(machine, device) as mapping:
        # -F, because what a new key decrypts is random, and may look like a partition table.
        machine.run("mkfs.ext4", "-q", "-F", "-m", "0", "-L", LABEL, mapping)
    luks.relabel(machine, device, LABEL, SAMPLED if is_sampled else "")


def overwrite(
    device: Path, start_bytes: int, check_cancelled: Callable[[], None] = lambda: None
) -> None:
    """Leave no data from an offset to a device's end. A discard might leave it readable.

    Samples only choose the cheaper way. A drive that looks blank is read whole, and is written only
    where it has data, which spares an SSD and keeps a thin volume thin. Raises SheepError.
    """
    reads_first = devices.looks_blank(device, start_bytes)
    title = f"{'checking' if reads_first else 'overwriting'} {device}"
    with (
        explaining(f"cannot overwrite {device}"),
        open(os.open(device, os.O_RDWR | os.O_EXCL), "r+b", buffering=0) as file,
    ):
        fd, end = file.fileno(), file.seek(0, os.SEEK_END)
        with progress(title, end - start_bytes) as moved:
            for at in range(start_bytes, end, _PIECE_BYTES):
                check_cancelled()
                count = min(_PIECE_BYTES, end - at)
                if not (reads_first and _is_blank(fd, at, count)):
                    _write_zeros(fd, at, count)
                os.posix_fadvise(fd, at, count, os.POSIX_FADV_DONTNEED)
                moved(count)


def _is_blank(fd: int, at: int, count: int) -> bool:
    with suppress(OSError):  # A sector that cannot be read may have data. A write replaces it.
        piece = os.pread(fd, count, at)
        return len(piece) == count and devices.has_no_data(piece)
    return False


def _write_zeros(fd: int, at: int, count: int) -> None:
    end = at + count
    while at < end:
        at += os.pwrite(fd, bytes(end - at), at)
    os.fdatasync(fd)  # Terabytes of dirty pages would slow the VMs on this host down.


@contextmanager
def unlocked(machine: Machine, device: Path) -> Iterator[Path]:
    """Yield a drive's mapping, and lock the drive again if it was locked. Raises SheepError."""
    if mapping := luks.mapping_of(machine, device):
        yield mapping
        return
    header = luks.read_header(machine, device)
    key = drive_keys.key_of(machine, device, header)
    try:
        yield luks.open_as(machine, device, name_of(header), key)
    finally:
        luks.close(machine, name_of(header))


def unlock(machine: Machine, device: Path, header: luks.Header) -> Path:
    """Store a drive's key on this host, and return its mapping. Raises SheepError."""
    key = drive_keys.key_of(machine, device, header)
    drive_keys.store(machine, header.uuid, key)
    return luks.mapping_of(machine, device) or luks.open_as(machine, device, name_of(header), key)


def attach(machine: Machine, device: Path) -> Path:
    """Like `unlock`, now and at each boot."""
    header = luks.read_header(machine, device)
    if is_unfinished(header):
        raise UsageError(f"the encryption of {device} is unfinished: sheepctl drive add {device}")
    check_host(machine)
    mapping = unlock(machine, device, header)
    crypttab.add(machine, name_of(header), header.uuid, drive_keys.key_file(machine, header.uuid))
    give_upkeep_access(machine)
    return mapping


def detach(machine: Machine, source: str) -> None:
    """Undo `attach`, if this source from fstab is its mapping. The key file stays."""
    name = Path(source).name
    if Path(source).parent == machine.mapper and _OWN_NAME.fullmatch(name):
        if not crypttab.line_of(machine, name.removeprefix(_PREFIX)):
            return
        try:
            luks.close(machine, name)
        except SheepError as error:  # A drive that has failed must still be removable.
            note(f"{source} stays unlocked until the next boot: {error}")
        crypttab.remove(machine, name)


def give_upkeep_access(machine: Machine) -> None:
    """Let the daily upkeep reach this host's drives, which its sandbox otherwise hides."""
    if not machine.upkeep_drop_in.exists():
        write(machine.upkeep_drop_in, _UPKEEP_ACCESS)
        machine.run("systemctl", "daemon-reload")

"""cryptsetup: headers with one key slot, their tokens, and mappings with their files in sysfs.

Nothing is encrypted. But a header's file system is reached only through a mapping, which needs the
key, and it is destroyed with the header.
"""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sim.procedures.drives import SIZE_BYTES, Device, FileSystem
from sim.procedures.programs import ExitError, NotSimulatedError, parse

if TYPE_CHECKING:
    from sim.procedures.host import SimMachine

DATA_OFFSET_BYTES = SIZE_BYTES - (1 << 20)
"""Far more than a real header takes, so that little is left to overwrite."""
_OPTIONS = """--disable-locks --dump-json-metadata -q --type --pbkdf --pbkdf-force-iterations --uuid
--label --subsystem -d- --test-passphrase --key-slot --token-id --allow-discards --deferred"""


@dataclass(eq=False)
class Header:
    uuid: str
    label: str
    subsystem: str
    key: bytes
    tokens: dict[int, dict[str, Any]] = field(default_factory=dict)
    file_system: FileSystem | None = None


class Cryptsetup:
    """The program, on one host."""

    def __init__(self, machine: SimMachine) -> None:
        self._machine, self._drives = machine, machine.drives
        self._minors = count()
        self._deferred: set[Device] = set()

    def run(self, arguments: list[str], given: bytes) -> str:
        words, options = parse(arguments, _OPTIONS)
        match words:
            case ["luksFormat", path]:
                self._format(self._drives.at(path), options, given)
            case ["luksDump", path]:
                return _dump(self._header(path), "--dump-json-metadata" in options)
            case ["config", path]:
                header = self._header(path)
                header.label, header.subsystem = options["--label"], options["--subsystem"]
            case ["token", "import", path]:
                tokens = self._header(path).tokens
                tokens[next(n for n in count() if n not in tokens)] = json.loads(given)
            case ["token", "remove", path]:
                del self._header(path).tokens[int(options["--token-id"])]
            case ["open", path, *name]:
                if given != self._header(path).key:
                    raise ExitError("No key available with this passphrase.", 2)
                if "--test-passphrase" not in options:
                    self._open(self._drives.at(path), *name)
            case ["close", name]:
                mapping = self._drives.at(self._machine.mapper / name)
                if self._drives.is_busy(mapping) and "--deferred" not in options:
                    raise ExitError(f"Device {name} is still in use.", 5)
                self._deferred.add(mapping)
                self.close_unused()
            case _:
                raise NotSimulatedError(f"cryptsetup {' '.join(arguments)}")
        return ""

    def close_unused(self) -> None:
        """End the mappings that were closed, and that nothing uses any more."""
        for mapping in [each for each in self._deferred if not self._drives.is_busy(each)]:
            self._deferred.remove(mapping)
            del self._drives.devices[mapping.path]
            mapping.path.unlink()
            shutil.rmtree(self._in_sysfs(mapping))
            shutil.rmtree(self._in_sysfs(mapping.below))

    def _header(self, path: str) -> Header:
        if (header := self._drives.at(path).header) is None:
            raise ExitError(f"Device {path} is not a valid LUKS device.")
        return header

    def _format(self, device: Device, options: dict[str, str], key: bytes) -> None:
        if self._drives.is_busy(device):
            raise ExitError(f"Cannot format device {device.path} in use.", 5)
        device.erase(b"LUKS\xba\xbe")
        device.header = Header(options["--uuid"], options["--label"], options["--subsystem"], key)

    def _open(self, device: Device, name: str) -> None:
        path, minor = self._machine.mapper / name, next(self._minors)
        if self._drives.is_busy(device) or path.exists():
            raise ExitError(f"Cannot use device {device.path} which is in use.", 5)
        self._machine.write(path, "")
        mapping = self._drives.devices[path] = Device(path, os.makedev(253, minor), device)
        own = self._in_sysfs(mapping)
        uuid = device.header.uuid.replace("-", "")
        self._machine.write(own / "dm/name", name)
        self._machine.write(own / "dm/uuid", f"CRYPT-LUKS2-{uuid}-{name}")
        self._machine.write(own / "slaves" / device.path.name)
        (holders := self._in_sysfs(device) / "holders").mkdir(parents=True)
        (holders / f"dm-{minor}").symlink_to(own)

    def _in_sysfs(self, device: Device) -> Path:
        number = f"{os.major(device.number)}:{os.minor(device.number)}"
        return self._machine.sysfs / "dev/block" / number


def _dump(header: Header, as_json: bool) -> str:
    if as_json:
        segments = {"0": {"offset": str(DATA_OFFSET_BYTES)}}
        return json.dumps({"segments": segments, "tokens": header.tokens, "keyslots": {"0": {}}})
    return (
        f"Version:\t2\nUUID:\t{header.uuid}\nLabel:\t{header.label or '(no label)'}\n"
        f"Subsystem:\t{header.subsystem or '(no subsystem)'}\n"
    )

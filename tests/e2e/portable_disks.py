"""A cluster of `tools/quickstart` that one processor writes and another opens: `tools/test-arm64`.

    python -m e2e.portable_disks write DIR
    python -m e2e.portable_disks reopen DIR

Always holds:
- What a disk must hold is computed from what was written to it, never from what was read back.
- Both commands end with a stopped cluster in DIR, and with `DIR/expected.json` for the next one.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from errno import ENXIO
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

from torture.direct_file import PUNCH_HOLE, fallocate
from torture.random_file import RandomFile

from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, wait_for

QUICKSTART = Path(__file__).parents[2] / "tools/quickstart"
PIECE_BYTES = 1 << 20
DISK_BYTES = 32 << 20
FAR_OFFSETS_BYTES = (0, (4 << 30) - PIECE_BYTES, 4 << 30, (20 << 30) - PIECE_BYTES)
"""In quickstart's own disk: both ends, and where 32 bits end."""
OPERATIONS = 100
SETTLE_S = 30.0
DISK = "images/disk.raw"
Digests = dict[str, str]
"""Offset -> SHA-256, for each piece of a file that is not all zeros."""


class Mismatch(Exception):
    """Something is not as it was written."""


def report(text: str) -> None:
    print(f"   {platform.machine()}: {text}", flush=True)


def compare(what: str, found: Any, expected: Any) -> None:
    """Raise Mismatch, which names the first entry that differs."""
    if isinstance(found, dict) and isinstance(expected, dict):
        for key in sorted(found.keys() | expected.keys()):
            compare(f"{what}, {key}", found.get(key), expected.get(key))
    elif found != expected:
        raise Mismatch(f"{what}: found {found}, expected {expected}")


def digests(content: bytes | bytearray, offset_bytes: int = 0) -> Digests:
    pieces = ((at, content[at : at + PIECE_BYTES]) for at in range(0, len(content), PIECE_BYTES))
    return {
        str(offset_bytes + at): sha256(piece).hexdigest()
        for at, piece in pieces
        if piece != bytes(len(piece))
    }


def read_digests(path: Path) -> tuple[Digests, int]:
    """Return a file's digests, and how many bytes were read: all but the holes of a large file."""
    found: Digests = {}
    offset_bytes = read_bytes = 0
    with path.open("rb", buffering=0) as file:
        fd, size_bytes = file.fileno(), path.stat().st_size
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        while offset_bytes < size_bytes:
            if size_bytes > DISK_BYTES:
                try:
                    offset_bytes = os.lseek(fd, offset_bytes, os.SEEK_DATA)
                except OSError as error:
                    if error.errno != ENXIO:
                        raise
                    break
                offset_bytes -= offset_bytes % PIECE_BYTES
            piece = os.pread(fd, PIECE_BYTES, offset_bytes)
            found |= digests(piece, offset_bytes)
            offset_bytes += PIECE_BYTES
            read_bytes += len(piece)
    return found, read_bytes


class PortableCluster:
    """The cluster in a directory, and what it must hold."""

    def __init__(self, directory: Path) -> None:
        self._data = directory / "data"
        self._mount = directory / "mnt"
        self._record = directory / "expected.json"
        self._random = Random(f"{directory.name} {platform.machine()}")
        self._files: dict[str, Digests] = {}

    def write(self) -> None:
        """Make the cluster, fill it, and verify it."""
        with self._running():
            for name, direct in (("buffered.raw", False), ("direct.raw", True)):
                self._exercise(name, direct=direct)
            self._write_far_apart("vm1.raw")
            self._sheepctl("vdi", "create", DISK, str(DISK_BYTES))
            content = bytearray(self._random.randbytes(DISK_BYTES))
            with (self._mount / DISK).open("r+b") as file:
                file.write(content)
            self._sheepctl("vdi", "set", DISK, "owner=Zoë")
            self._branch(content)
            metadata = self._verify()
        self._save(metadata)

    def reopen(self) -> None:
        """Verify the cluster that the other processor has left, and add to it."""
        record = json.loads(self._record.read_text())
        self._files = record["files"]
        compare("data directories", self._inspect(), record["directories"])
        report(f"the data directories are as {record['by']} left them")
        with self._running():
            compare("metadata", self._verify(), record["metadata"])
            report(f"disks, snapshots, attributes and nodes are listed as on {record['by']}")
            content = bytearray((self._mount / DISK).read_bytes())
            compare(DISK, digests(content), self._files[DISK])
            self._branch(content)
            metadata = self._verify()
        self._save(metadata)

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Run the cluster. After a failure it ends with the namespaces of `tools/test-arm64`."""
        self._quickstart("--detach")
        wait_for(self._is_healthy, SETTLE_S, "the cluster to be healthy")
        report("tools/quickstart has started the cluster: health ok")
        yield
        self._quickstart("--stop")

    def _quickstart(self, option: str) -> None:
        line = [QUICKSTART, "--dir", self._data, "--mount", self._mount, option]
        if subprocess.run(line, stdout=subprocess.DEVNULL).returncode:
            raise StartError(f"tools/quickstart {option} failed")

    def _sheepctl(self, *arguments: str) -> Any:
        done = LocalCluster(self._data).sheepctl(*arguments, "--json", check=False)
        if done.returncode:
            raise Mismatch(f"sheepctl {' '.join(arguments)}: {done.stderr}{done.stdout}")
        return json.loads(done.stdout)

    def _is_healthy(self) -> bool:
        status = LocalCluster(self._data).sheepctl("cluster", "status", "--json", check=False)
        return bool(status.stdout) and json.loads(status.stdout).get("verdict") == "ok"

    def _is_nothing_held(self) -> bool:
        return not any(vdi["held_by"] for vdi in self._sheepctl("vdi", "list"))

    def _exercise(self, name: str, *, direct: bool) -> None:
        (self._mount / name).write_bytes(b"")
        file = RandomFile(self._mount / name, Random(self._random.getrandbits(32)), direct=direct)
        file.run(OPERATIONS)
        file.verify()
        file.close()
        self._files[name] = digests(file.model.content)
        report(f"{name}: {OPERATIONS} random writes, reads, truncations and discards agree")

    def _write_far_apart(self, name: str) -> None:
        self._files[name] = {}
        with (self._mount / name).open("r+b", buffering=0) as file:
            for offset_bytes in FAR_OFFSETS_BYTES:
                piece = self._random.randbytes(PIECE_BYTES)
                os.pwrite(file.fileno(), piece, offset_bytes)
                self._files[name] |= digests(piece, offset_bytes)

    def _branch(self, content: bytearray) -> None:
        """Snapshot and clone `DISK`, which holds `content`; then change it and the clone."""
        tag = platform.machine() + f"-{len(self._files)}"
        snapshot, clone = DISK.replace(".raw", f"@{tag}.raw"), f"clone-{tag}.raw"
        self._sheepctl("vdi", "snapshot", DISK, "--tag", tag)
        self._sheepctl("vdi", "clone", snapshot, clone)
        self._files[snapshot] = digests(content)
        for name in (DISK, clone):
            self._files[name] = digests(self._change(name, content.copy()))
        report(f"took {snapshot}, cloned it, and overwrote parts of the disk and the clone")

    def _change(self, name: str, content: bytearray) -> bytearray:
        """Write and discard unaligned ranges, so that objects come from several layers."""
        with (self._mount / name).open("r+b", buffering=0) as file:
            for number in range(24):
                length = self._random.randint(1, PIECE_BYTES // 2)
                at = self._random.randrange(DISK_BYTES - length)
                if number % 4:
                    content[at : at + length] = data = self._random.randbytes(length)
                    os.pwrite(file.fileno(), data, at)
                else:
                    content[at : at + length] = bytes(length)
                    fallocate(file.fileno(), PUNCH_HOLE, at, length)
            os.fsync(file.fileno())
        return content

    def _verify(self) -> dict[str, Any]:
        """Check all files and replicas; return the metadata, which no restart may change."""
        paths = {str(path.relative_to(self._mount)): path for path in self._mount.rglob("*.raw")}
        compare("files", sorted(paths), sorted(self._files))
        total_bytes = 0
        for name, path in paths.items():
            found, read_bytes = read_digests(path)
            compare(f"{name} at byte", found, self._files[name])
            total_bytes += read_bytes
        self._sheepctl("vdi", "check", DISK, "--deep")
        report(f"{len(paths)} disks and snapshots hold what was written ({total_bytes >> 20} MiB)")
        # A disk's size on the nodes and its times are recorded when the mount lets go of it.
        wait_for(self._is_nothing_held, SETTLE_S, "the mount to release all disks")
        status = self._sheepctl("cluster", "status")
        return {
            "cluster": status["uuid"],
            "nodes": [[node["node"], node["state"]] for node in status["nodes"]],
            "disks": {vdi["name"]: vdi for vdi in self._sheepctl("vdi", "list")},
            "snapshots": {one["name"]: one for one in self._sheepctl("snapshot", "list")},
        }

    def _inspect(self) -> dict[str, Any]:
        """Check each block of each replica: a read through the mount sees only one of three."""
        found = {
            path.name: self._sheepctl("inspect", str(path), "--verify") | {"directory": None}
            for path in sorted(self._data.glob("node*"))
        }
        total_bytes = sum(node["bytes"] for node in found.values())
        report(f"all checksums in {len(found)} data directories hold ({total_bytes >> 20} MiB)")
        return found

    def _save(self, metadata: dict[str, Any]) -> None:
        record = {"by": platform.machine(), "files": self._files, "metadata": metadata}
        self._record.write_text(json.dumps(record | {"directories": self._inspect()}, indent=1))


def main(command: str, directory: str) -> None:
    cluster = PortableCluster(Path(directory).resolve())
    try:
        {"write": cluster.write, "reopen": cluster.reopen}[command]()
    except (Mismatch, StartError) as error:
        sys.exit(f"{platform.machine()}: {error}\n  (logs: {directory}/data/run)")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A PostgreSQL server on a disk, for pgbench. Needs root and Debian's package postgresql."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

NEEDS = "it needs root, and apt-get install postgresql"
DISK_BYTES = 2 << 30
CLIENTS = 4


def find_programs() -> Path | None:
    """Return the folder of PostgreSQL's programs, or None if they cannot run here."""
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return initdb.parent if initdb and os.geteuid() == 0 else None


def _run(*argv: object, **options: Any) -> str:
    return str(subprocess.check_output([str(word) for word in argv], text=True, **options))


@dataclass(frozen=True, slots=True)
class Server:
    """A server whose data and socket are in `directory`."""

    programs: Path
    directory: Path

    def run(self, *argv: str) -> str:
        """Run one of PostgreSQL's programs, and return its output."""
        path = f"{self.programs}:{os.defpath}"
        env = {"PATH": path, "PGHOST": str(self.directory), "PGDATA": "data"}
        return _run(*argv, user="postgres", cwd=self.directory, env=env, stderr=subprocess.STDOUT)

    def pgbench(self, runtime_s: int) -> tuple[float, list[float]]:
        """Return the transactions a second, and the milliseconds of each one, sorted."""
        with tempfile.TemporaryDirectory() as logs:
            shutil.chown(logs, "postgres")
            logged = ("--log", f"--log-prefix={logs}/log")
            output = self.run("pgbench", f"-c{CLIENTS}", f"-T{runtime_s}", *logged)
            lines = [line for log in Path(logs).iterdir() for line in log.read_text().splitlines()]
        rate = float(output.rpartition("tps = ")[2].split()[0])
        return rate, sorted(int(line.split()[2]) / 1000 for line in lines)


@contextmanager
def serve(programs: Path, disk: Path) -> Iterator[Server]:
    """Overwrite a disk with ext4, and serve pgbench's tables from it through a loop device."""
    with ExitStack() as stack:
        inside = stack.enter_context(tempfile.TemporaryDirectory())
        _run("mkfs.ext4", "-qF", disk)
        device = _run("losetup", "--find", "--show", "--direct-io=on", disk).strip()
        stack.callback(_run, "losetup", "--detach", device)
        _run("mount", device, inside)
        stack.callback(_run, "umount", inside)
        shutil.chown(inside, "postgres")
        server = Server(programs, Path(inside))
        server.run("initdb", "--auth=peer")
        server.run("pg_ctl", "start", "-l", "log", "-o", f"-h '' -k {inside}")
        stack.callback(server.run, "pg_ctl", "stop", "-m", "immediate")
        server.run("pgbench", "--initialize", "--scale=10")
        yield server

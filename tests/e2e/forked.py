"""`sheepctl` without the start of an interpreter, which is most of what a short command costs.

Each command is forked from a process that has the program loaded. Arguments, output and exit code
are the real ones.
"""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import subprocess
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

from sheepctl.__main__ import main
from sheepfs.runtime.service import run_program

_loaded = multiprocessing.get_context("forkserver")
_modules = [
    *("ctypes", "encodings.idna", "http.client", "tempfile", "sheepctl.__main__"),
    *(f"sheepctl.{name}" for name in ("json_errors", "progress_bar")),
    *(f"sheepctl.commands.{name}" for name in ("cluster", "node", "snapshot", "vdi")),
    *("sheepfs.cluster.connecting", "sheepfs.admin.disks.replica_check"),
]
_loaded.set_forkserver_preload(_modules)
_polling = threading.Lock()
"""`Process.start` polls all other children, and only one thread can read an exit code."""


def preload(*modules: str) -> None:
    """Have these loaded, too. It has no effect once a command has run: call it on import."""
    _modules.extend(modules)
    _loaded.set_forkserver_preload(_modules)


def sheepctl(
    line: Sequence[str],
    timeout_s: float,
    network: Path | None,
    environment: Mapping[str, str] | None = None,
    started: Callable[[BaseProcess], object] = lambda _process: None,
    namespaces: Sequence[Path] = (),
) -> subprocess.CompletedProcess[str]:
    """Run a command.

    Args:
        network: the network namespace that it runs in, if not this one.
        environment: all of its variables, if not those of the tests.
        started: gets its process, for a test that kills it.
        namespaces: further ones that it runs in, such as a host's mounts.
    """
    entered = [network, *namespaces] if network else namespaces
    with tempfile.TemporaryDirectory() as directory:
        files = [Path(directory) / name for name in ("output", "errors")]
        process = _loaded.Process(target=_be_sheepctl, args=(line, files, entered, environment))
        with _polling:
            process.start()
        started(process)
        if not wait([process.sentinel], timeout_s):
            process.kill()
            wait([process.sentinel], 60)  # It may be creating its files.
            raise subprocess.TimeoutExpired(["sheepctl", *line], timeout_s)
        with _polling:
            process.join()
        output, errors = (file.read_text() for file in files)
        return subprocess.CompletedProcess(["sheepctl", *line], process.exitcode, output, errors)


def _be_sheepctl(
    line: Sequence[str],
    files: Sequence[Path],
    namespaces: Sequence[Path],
    environment: Mapping[str, str] | None,
) -> None:
    gc.freeze()  # A collection would touch, and so copy, all pages of the parent.
    if environment is not None:
        os.environ.clear()
        os.environ.update(environment)
    for descriptor, path in enumerate(files, 1):
        with path.open("w") as file:
            os.dup2(file.fileno(), descriptor)
    for path in namespaces:
        with path.open() as namespace:
            assert not ctypes.CDLL(None).setns(namespace.fileno(), 0), f"cannot enter {path}"
    run_program(partial(main, line))

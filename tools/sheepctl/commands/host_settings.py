"""`sheepctl host check-settings`: find the mistakes that would keep a service from starting."""

from __future__ import annotations

import importlib
import io
import os
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

from sheepctl.commandline.man import PROGRAMS, parser_of
from sheepctl.output import answer
from sheepfs.core.addresses import etcd_addresses
from sheepfs.core.errors import UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.core.racks import check_rack
from sheepfs.runtime import host_settings, service
from sheepfs.runtime.storage_network import check_network

_TAKE_A_DIRECTORY = ("sheepfs", "sheepfs-storaged", "sheepfs-ebs", "sheepfs-csi")


def host_check_settings(arguments: Namespace) -> int:
    host_file = Path(service.SETTINGS_FILE)
    paths = _files(host_file)
    problems = [problem for path in paths for problem in _problems(path)]
    files = [str(path) for path in paths if path.exists()]
    all_well = f"found no mistake in {', '.join(files)}" if files else f"there is no {host_file}"
    content = {"ok": not problems, "files": files, "problems": problems}
    answer(arguments, content, *(problems or [all_well]))
    return 1 if problems else 0


def fatal_mistakes(host_file: Path | None = None) -> list[str]:
    """Return the mistakes that may keep a service from starting. An unknown name does not."""
    paths = _files(host_file or Path(service.SETTINGS_FILE))
    return [problem for path in paths for problem in _problems(path, with_warnings=False)]


def _files(host_file: Path) -> list[Path]:
    paths = [host_file]
    for kind in ("storaged", "mount"):
        paths += sorted(host_file.parent.glob(f"{host_file.name}-{kind}-*"))
    return paths


def _problems(path: Path, with_warnings: bool = True) -> Iterator[str]:
    file = host_settings.read_file(path)
    yield from file.errors
    if with_warnings:
        yield from file.warnings
    for name, value in file.values.items():
        try:
            if value and name in _CHECKS:
                _CHECKS[name](value)
            elif value and name in host_settings.SETTINGS:
                _check_options(host_settings.SETTINGS[name].command, value)
        except UsageError as error:
            yield f"{path}: {name}: {error}"


def _check_options(command: str, value: str) -> None:
    """Have the program's own parser read its options. Raises UsageError."""
    name, *words = command.split()
    words += ["/"] if name in _TAKE_A_DIRECTORY else []
    words += host_settings.split_options(value)
    (program,) = (each for each in PROGRAMS if each.name == name)
    said = io.StringIO()
    try:
        with redirect_stderr(said), redirect_stdout(io.StringIO()):
            if name == "sheepfs":
                # The mount's parser alone does not check what follows -o.
                settings = importlib.import_module(program.module).parse(words)
                if settings.mountpoint != "/":
                    raise UsageError(f"{settings.mountpoint} is not an option")
            else:
                parser_of(program).parse_args(words)
    except ImportError:
        return  # The program is not installed on this host, so its options do no harm.
    except SystemExit:
        reason = said.getvalue().partition(": error: ")[2].strip()
        raise UsageError(reason or f"{name} would exit at once") from None


def _check_absolute(value: str) -> None:
    if not Path(value).is_absolute():
        raise UsageError("use an absolute path")


def _check_directory(value: str) -> None:
    _check_absolute(value)
    if not os.path.isdir(value):
        raise UsageError(f"there is no directory {value}")


def _check_switch(value: str) -> None:
    if value not in ("0", "1"):
        raise UsageError("use 0 or 1")


_CHECKS: dict[str, Callable[[str], object]] = {
    "SHEEPFS_ETCD": etcd_addresses,
    "SHEEPFS_CLUSTER": check_cluster_name,
    "SHEEPFS_IDENTITY": _check_directory,
    "SHEEPFS_RACK": check_rack,
    "SHEEPFS_PREALLOCATE_MIB": host_settings.preallocation_bytes,
    "SHEEPFS_INDEX_CACHE_MIB": host_settings.index_cache_bytes,
    "SHEEPFS_NETWORK": check_network,
    "SHEEPFS_KERNELS": _check_switch,
    # Not `_check_directory`: looking at a mount that no process serves would hang.
    "EBS_MOUNT": _check_absolute,
    "CSI_MOUNT": _check_absolute,
}
"""For each setting that is not a list of options, a function that raises UsageError."""

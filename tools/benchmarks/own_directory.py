"""What measurements share that need a cluster, or a large directory, of their own."""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from sheepctl.quickstart.processes import StartError
from sheepfs.runtime.units import format_size


def say(text: str) -> None:
    """Tell what goes on."""
    print(text, file=sys.stderr, flush=True)


def place_for(
    parser: argparse.ArgumentParser, directory: str | None, needed_bytes: int, instead: str
) -> Path:
    """Return where the data goes; end the program if there is no room.

    Args:
        directory: None: the temporary one.
        instead: what would need less.
    """
    place = Path(directory or tempfile.gettempdir())
    if not place.is_dir():
        parser.error(f"{place} is no directory")
    if (free := shutil.disk_usage(place).free) < needed_bytes:
        parser.error(
            f"{place} has {format_size(free)} free, and {format_size(needed_bytes)} are needed:"
            f" give --directory on a larger disk, or {instead}"
        )
    return place


def run_in(
    place: Path,
    measure: Callable[[Path], dict[str, Any]],
    table: Callable[[dict[str, Any]], str],
    as_json: bool,
) -> int:
    """Measure in a new directory that is removed, and print the results; returns the exit code."""
    directory = Path(tempfile.mkdtemp(prefix="sheepfs-bench-", dir=place))
    try:
        results = measure(directory)
    except (StartError, subprocess.SubprocessError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(json.dumps(results, indent=1) if as_json else table(results))
    return 0

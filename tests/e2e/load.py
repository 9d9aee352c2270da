"""fio, writing and verifying what it wrote."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e.mounted_cluster import run
from e2e.soak import SOAK
from sheepctl.quickstart.processes import wait_for

PACING = ("--time_based", "--thinktime", "--verify_backlog")


def fio_argv(path: Path, block: str, runtime_s: float, size: str = "192M") -> list[str]:
    """Random writes that carry their checksums, all verified at the end."""
    return [
        *("fio", f"--name=verify{block}", f"--filename={path}", f"--size={size}", "--direct=1"),
        *("--ioengine=libaio", "--iodepth=8", "--rw=randwrite", f"--bs={block}"),
        *(
            "--verify=crc32c",
            "--verify_fatal=1",
            "--verify_state_save=0",
            "--do_verify=1",
            "--verify_backlog=4096",
        ),
        *("--time_based", f"--runtime={runtime_s:g}s", "--output-format=json"),
        # A full queue each time, and a share of the machine for whoever else is tested now.
        *(() if SOAK else ("--thinktime=20ms", "--thinktime_blocks=8")),
    ]


def start_fio(
    path: Path, block: str, runtime_s: float, size: str = "192M", *more: str
) -> subprocess.Popen[str]:
    """Start fio on a file, as `fio_argv` says; it has begun to write on return."""
    if shutil.which("fio") is None:
        pytest.skip("not installed: fio")
    process = subprocess.Popen(
        [*fio_argv(path, block, runtime_s, size), *more],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        wait_for(lambda: path.stat().st_blocks > 0, 60, "fio to write")
    except BaseException:
        end_fio(process)
        raise
    return process


def longest_wait_s(fio: subprocess.Popen[str], timeout_s: float) -> float:
    """Wait for fio's end, which must be a good one; give its longest wait for a request."""
    output, _ = fio.communicate(timeout=timeout_s)
    assert fio.returncode == 0, output[-3000:]
    job = json.loads(output[output.index("{") :])["jobs"][0]
    assert job["error"] == 0
    return float(max(job[side]["clat_ns"]["max"] for side in ("read", "write")) / 1e9)


def end_fio(fio: subprocess.Popen[str]) -> None:
    """End fio, if it still runs."""
    fio.kill()
    fio.wait()
    if fio.stdout is not None:
        fio.stdout.close()


def verify_saved_state(path, block, directory):
    """Read back all that fio had written when its trigger file stopped it."""
    argv = [word for word in fio_argv(path, block, 3600) if not word.startswith(PACING)]
    output = run(*argv, "--verify_only", "--verify_state_load=1", f"--aux-path={directory}")
    assert json.loads(output[output.index("{") :])["jobs"][0]["read"]["total_ios"] > 0


@contextmanager
def verifying(
    path: Path, block: str, runtime_s: float, *more: str
) -> Iterator[subprocess.Popen[str]]:
    """Run fio on a file, as `fio_argv` says; it is ended with the block."""
    fio = start_fio(path, block, runtime_s, "192M", *more)
    try:
        yield fio
    finally:
        end_fio(fio)

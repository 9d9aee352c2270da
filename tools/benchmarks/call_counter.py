"""Count the calls in another program's main thread, which runs its event loop.

The program runs this file before its own code, so any version can be counted; hence only the
standard library is imported. Until `START` arrives, the program runs at full speed.
It answers each signal with a file in its working directory.

A call is what a profiler sees: resuming a coroutine or a generator is one, too.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType

START, STOP = signal.SIGRTMIN, signal.SIGRTMAX
BUILT_IN = "built-in"
"""Stands for all functions that are written in C."""
PRELUDE = f"""
import runpy
runpy.run_path({__file__!r}, run_name="__main__")
"""


def answer_file(directory: Path, pid: int) -> Path:
    """Return where a process writes its calls since the last signal, by function, as JSON."""
    return directory / f"calls-{pid}.json"


def install() -> None:
    """Count between `START` and `STOP`."""
    directory = Path.cwd()
    # By id: the hash of a code object is slow. `codes` keeps the ids from being reused.
    calls: dict[int, int] = {}
    codes: dict[int, CodeType] = {}
    built_in = 0

    # Not cProfile: from Python 3.12 on it sees all threads.
    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal built_in
        if event == "call":
            key = id(frame.f_code)
            try:
                calls[key] += 1
            except KeyError:
                codes[key], calls[key] = frame.f_code, 1
        elif event == "c_call":
            built_in += 1

    def switch(number: int, _: FrameType | None) -> None:
        nonlocal built_in
        sys.setprofile(None)
        named = Counter({BUILT_IN: built_in})
        for key, times in calls.items():
            named[_name(codes[key])] += times
        calls.clear()
        built_in = 0
        answer = answer_file(directory, os.getpid())
        answer.with_suffix(".new").write_text(json.dumps(named))
        answer.with_suffix(".new").replace(answer)
        if number == START:
            sys.setprofile(count)

    signal.signal(START, switch)
    signal.signal(STOP, switch)


def _name(code: CodeType) -> str:
    """Return a name that is the same in every checkout."""
    return f"{'/'.join(Path(code.co_filename).parts[-2:])}:{code.co_qualname}"


if __name__ == "__main__":
    install()

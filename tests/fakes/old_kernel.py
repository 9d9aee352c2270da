"""Changes to a mount's process that let it meet Linux before 6.9 on any kernel."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from sheepfs.mount import protocol
from sheepfs.mount.tap import Tap
from sheepfs.mount.unanswered import Unanswered

SITE = """
from sheepfs.mount import protocol
offered, resend = protocol.decode_init_flags, int(protocol.InitFlag.HAS_RESEND)
protocol.decode_init_flags = lambda request: protocol.InitFlag(int(offered(request)) & ~resend)
protocol._NOTIFY_RESEND = 999
"""
"""The kernel does not offer to resend, and refuses if it is asked. Works in any version."""


def hide_resend() -> None:
    """Apply `SITE` to this process."""
    exec(SITE, {})


def without_resend(directory: Path, version: dict[str, str]) -> dict[str, str]:
    """Return the environment in which programs of a version apply `SITE` when they start."""
    directory.mkdir(exist_ok=True)
    (directory / "sitecustomize.py").write_text(SITE)
    return {"PYTHONPATH": os.pathsep.join([str(directory), *version.values()])}


def keep_nothing() -> None:
    """Be like the versions that leave the journal's requests alone."""
    Tap._keep_requests = lambda self: None


def die_after(step: str, op: protocol.Op) -> None:
    """Be killed right after the system call that does a step, `read` or `reply`, of a request."""
    receive, forget = Unanswered.receive, Unanswered.forget
    seen: set[int] = set()

    def receiving(self, read, buffer):
        def reading(buffer):
            length = read(buffer)
            found, unique, _ = protocol.IN_ADDRESS.unpack_from(buffer)
            if length and found == op:
                seen.add(unique)
                if step == "read":
                    os.kill(os.getpid(), signal.SIGKILL)
            return length

        return receive(self, reading, buffer)

    def forgetting(self, unique):
        if unique in seen:
            os.kill(os.getpid(), signal.SIGKILL)
        forget(self, unique)

    Unanswered.receive, Unanswered.forget = receiving, forgetting

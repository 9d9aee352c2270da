"""The command that installs optional Python packages beside this program.

Always holds: it never names sheepfs itself, which an installer might fetch from the public index.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path

REQUIREMENTS = {
    "botocore": "botocore>=1.41.1,<2",
    "hypercorn": "hypercorn[trio]>=0.17,<1",
    "jinja2": "jinja2>=3.1,<4",
    "starlette": "starlette>=1,<2",
}
"""By module, as in pyproject.toml."""


def install_command(modules: Iterable[str]) -> str:
    """Return a line for the shell that installs these modules for the running Python."""
    python = shlex.quote(sys.executable)
    wanted = shlex.join(REQUIREMENTS[module] for module in modules)
    if find_spec("pip"):
        return f"{python} -m pip install {wanted}"
    if _is_made_by_uv():
        return f"uv pip install --python {python} {wanted}"
    return f"{python} -m ensurepip && {python} -m pip install {wanted}"


def _is_made_by_uv() -> bool:
    try:
        settings = Path(sys.prefix, "pyvenv.cfg").read_bytes()
    except OSError:
        return False
    return any(line.startswith(b"uv =") for line in settings.splitlines())

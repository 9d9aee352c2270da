"""What an administrator allows `vm define` to do, and its refusals on every platform."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sheepfs.core.errors import ConflictError, UsageError
from sheepfs.runtime.feedback import note


@dataclass(frozen=True, slots=True)
class Choices:
    """The options of `defining.define`."""

    overwrite: bool = False
    keep_state: bool = False
    force: bool = False

    def check_problems(self, vm: str, problems: Sequence[str]) -> None:
        """Refuse a VM that is not ready to start (UsageError). With `force`, only warn."""
        problems = list(dict.fromkeys(problems))
        if problems and not self.force:
            raise UsageError(
                f"{vm} was not defined, because {'; and '.join(problems)}. To define it anyway,"
                " and put that right before you start it, give --force"
            )
        for problem in problems:
            note(problem)

    def check_replacing(self, what: str, alternative: str = "") -> None:
        """Refuse to replace something of this host without `overwrite` (ConflictError)."""
        if not self.overwrite:
            raise ConflictError(
                f"this host already has {what}, which may be newer than the saved one. Give"
                f" --overwrite to replace it{alternative}"
            )

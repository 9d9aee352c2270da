"""Every error has a code that programs can rely on."""

from __future__ import annotations

import importlib
import pickle
import re

from harness.paths import REPOSITORY
from sheepfs.core import errors
from sheepfs.core.errors import ErrorCode, FileError, HeldElsewhereError, SheepError

CODES = {
    "not_found": "VdiNotFoundError SnapshotNotFoundError",
    "exists": "VdiExistsError SnapshotExistsError",
    "conflict": "ConflictError",
    "not_empty": "FolderNotEmptyError",
    "in_use": "HeldElsewhereError StillHeldError",
    "protected": "SnapshotProtectedError",
    "read_only": "ReadOnlyError",
    "invalid": "UsageError NotAFolderError",
    "denied": "NoCertificateError",
    "wrong_cluster": "WrongClusterError",
    "closed": "ClosedError",
    "unavailable": "RetryableError StaleEpochError StaleObjectError NotMemberError RecoveringError"
    " InDoubtError NotLeaderError UnreachableError",
    "outcome_unknown": "OutcomeUnknownError",
    "fenced": "FencedError",
    "no_space": "ShortageError NoSpaceError",
    "quota_exceeded": "QuotaExceededError",
    "corrupt": "CorruptError",
    "data_lost": "ObjectNotFoundError LostWritesError",
    "io_error": "DiskError",
    "protocol": "ProtocolError",
    "failed": "SheepError TerminalError FileError",
}


def family(root: type[SheepError]) -> set[type[SheepError]]:
    return {root}.union(*map(family, root.__subclasses__()))


def test_each_class_of_the_core_has_the_code_that_was_released() -> None:
    found = {
        kind.__name__: kind.code
        for kind in family(SheepError)
        if kind.__module__ == errors.__name__
    }
    assert found == {name: code for code, names in CODES.items() for name in names.split()}
    assert set(CODES) == set(ErrorCode)


def test_no_class_anywhere_invents_a_code() -> None:
    for top in ("sheepfs", "storaged", "tools"):
        for path in (REPOSITORY / top).rglob("*.py"):
            if re.search(r"^class \w+\(\w+Error\)", path.read_text(), re.MULTILINE):
                parts = path.relative_to(REPOSITORY).with_suffix("").parts
                importlib.import_module(".".join(parts[top == "tools" :]))
    kinds = family(SheepError)
    assert len(kinds) > 50
    assert [kind for kind in kinds if not isinstance(kind.code, ErrorCode)] == []


def test_the_manual_explains_each_code() -> None:
    table = (REPOSITORY / "docs/reference/python.md").read_text().partition("| code | meaning |")[2]
    assert re.findall(r"^\| `(\w+)` \|", table.partition("\n\n")[0], re.MULTILINE) == list(
        ErrorCode
    )


def test_an_error_of_a_file_is_an_oserror_and_passes_between_processes() -> None:
    error = pickle.loads(pickle.dumps(FileError(HeldElsewhereError("busy", "host:1:/mnt"))))
    assert isinstance(error, OSError)
    assert (str(error), error.code, error.retry) == ("busy", "in_use", True)
    assert (error.holder, error.errno) == ("host:1:/mnt", HeldElsewhereError.errno)

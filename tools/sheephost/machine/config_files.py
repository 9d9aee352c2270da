"""Files in /etc that belong to the administrator, and in which sheepctl has only some lines.

Always holds:
- All other lines stay byte for byte, whatever their encoding and their line ends.
- The file keeps its mode, owner, ACL, extended attributes, symbolic links and hard links.
- No copy of the file is ever readable by somebody who cannot read the file.
- After a crash the file has its old or its new content. For the one exception see `_overwrite`.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection, Mapping
from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.runtime import durable
from sheepfs.runtime.host_settings import BYTE_ORDER_MARK
from sheephost.machine.files import explaining

_NEW_FILE_MODE = 0o644
_CONTENT_HASHES = {"security.ima", "security.evm"}
"""Extended attributes that the kernel computes for each file. A copy would be wrong."""
_SETTING_LINE = r"(?:\\\r?\n|[^\r\n])+(?:\r\n?|\n)?|\r\n?|\n"
"""A line of a settings file with its end. A backslash continues it on the next line."""


def read(path: Path) -> str:
    """Return text that `save` turns into the same bytes; empty if there is no such file.

    Raises TerminalError.
    """
    try:
        return path.read_bytes().decode("utf-8", "surrogateescape")
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise TerminalError(f"cannot read {path}: {error.strerror}") from error


def lines(text: str) -> list[str]:
    """Return the lines with their ends. `str.splitlines` would also split inside a comment."""
    return re.findall(r"[^\n]*\n|[^\n]+", text)


def fields(line: str) -> list[str]:
    """Return the columns of a line of fstab or crypttab. A comment has none."""
    words = re.findall(r"[^ \t\r\n]+", line.removeprefix(BYTE_ORDER_MARK))
    return [] if words and words[0].startswith("#") else words


def rows(path: Path) -> list[list[str]]:
    """Return the columns of each entry of fstab or crypttab. Raises TerminalError."""
    return [words for words in map(fields, lines(read(path))) if words]


def with_line(text: str, line: str) -> str:
    """Return a text with one more line at its end."""
    if text and not text.endswith("\n"):
        text += "\n"
    if text.endswith(("\\\n", "\\\r\n")):
        text += "\n"  # Or the new line would continue the last one.
    return f"{text}{line}\n"


def setting_names(text: str) -> set[str]:
    """Return the names that a file of NAME=VALUE lines sets."""
    return set(map(_name_in, re.findall(_SETTING_LINE, text))) - {""}


def with_settings(text: str, settings: Mapping[str, str]) -> str:
    """Return a file of NAME=VALUE lines with some values changed, and the rest as it was."""
    kept = []
    left = dict(settings)
    for line in re.findall(_SETTING_LINE, text):
        name = _name_in(line)
        if name not in settings:
            kept.append(line)
        elif name in left:
            end = "\r\n" if line.endswith("\r\n") else "\n"
            kept.append(f"{_mark_of(line)}{name}={left.pop(name)}{end}")
    text = "".join(kept)
    for name, value in left.items():
        text = with_line(text, f"{name}={value}")
    return text


def without_settings(text: str, names: Collection[str]) -> str:
    """Return a file of NAME=VALUE lines without some of them."""
    return "".join(
        _mark_of(line) if _name_in(line) in names else line
        for line in re.findall(_SETTING_LINE, text)
    )


def _name_in(line: str) -> str:
    found = re.match(r"\s*(\w+)\s*=", line.removeprefix(BYTE_ORDER_MARK))
    return found[1] if found else ""


def _mark_of(line: str) -> str:
    """Return a line's byte order mark on a line of its own: systemd drops the line that has it."""
    return f"{BYTE_ORDER_MARK}\n" if line.startswith(BYTE_ORDER_MARK) else ""


def save(path: Path, text: str) -> None:
    """Durably change the content of a file, and nothing else of it. Raises TerminalError."""
    file = Path(os.path.realpath(path))
    data = text.encode("utf-8", "surrogateescape")
    with explaining(f"cannot write {path}"):
        old = file.stat() if file.exists() else None
        if old and not stat.S_ISREG(old.st_mode):
            raise TerminalError(f"cannot write {path}: it is not a regular file")
        durable.make_directories(file.parent)
        new = _write_private_copy(file, data)
        if old is None:
            new.chmod(_NEW_FILE_MODE)
            durable.replace(new, file)
        elif old.st_nlink > 1 or not _try_to_replace(file, old, new):
            durable.sync(new)
            durable.sync_name(new)
            _overwrite(file, data)
            new.unlink()


def add_line(path: Path, line: str) -> None:
    """Add a line at the end of a file. Raises TerminalError."""
    save(path, with_line(read(path), line))


def change_settings(path: Path, settings: Mapping[str, str]) -> None:
    """Change some values in a file of NAME=VALUE lines. Raises TerminalError."""
    save(path, with_settings(read(path), settings))


def _write_private_copy(file: Path, data: bytes) -> Path:
    new = file.with_name(f".{file.name}.new")
    # Never reuse what a crash has left: somebody else may have that file open.
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as copy:
        copy.write(data)
    return new


def _try_to_replace(file: Path, old: os.stat_result, new: Path) -> bool:
    """Put a copy in the place of a file.

    Returns False if the copy cannot get the file's attributes, or if the file is a mount point.
    """
    try:
        os.chown(new, -1, old.st_gid)
        wanted = _attribute_names(file)
        for inherited in _attribute_names(new) - wanted:  # Such as the directory's default ACL.
            os.removexattr(new, inherited)
        for name in wanted:
            os.setxattr(new, name, os.getxattr(file, name))
        # Only now, because the group's bits would put an inherited ACL into effect.
        new.chmod(stat.S_IMODE(old.st_mode))
        # Last, because the upkeep's unit may give a file away, but not change another user's.
        os.chown(new, old.st_uid, -1)
    except OSError:
        return False
    durable.sync(new)
    try:
        new.replace(file)
    except OSError:
        return False
    durable.sync_name(file)
    return True


def _attribute_names(file: Path) -> set[str]:
    return set(os.listxattr(file)) - _CONTENT_HASHES


def _overwrite(file: Path, data: bytes) -> None:
    """Change a file in place, which keeps its hard links.

    A crash between two steps leaves the old or the new content, followed by empty lines. Only a
    power cut during the one write can mix them. The new content is then in the private copy.
    """
    with file.open("r+b") as opened:
        old_size = opened.seek(0, os.SEEK_END)
        size = max(old_size, len(data))
        # Grow first, so that a full drive fails before anything is overwritten.
        opened.write(b"\n" * (size - old_size))
        opened.flush()
        os.fsync(opened.fileno())
        opened.seek(0)
        opened.write(data.ljust(size, b"\n"))
        opened.flush()
        os.fsync(opened.fileno())
        opened.truncate(len(data))
        os.fsync(opened.fileno())

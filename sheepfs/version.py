"""The version of this build, such as `0.7.20270203040506+g1a2b3c4d`.

It is the series, the commit's time in UTC, and the commit's id.

Always holds:
- A commit has one version, however its source arrived. Tags and counts of commits would differ
  between a clone, a shallow clone and an archive.
- Only the standard library is imported, since this also runs while sheepfs is being installed.
"""

import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path

SERIES = "0.7"
ROOT = Path(__file__).parents[1]
STAMP = "sheepfs/commit.txt"
"""Names the commit where there is no repository. `git archive` and the build fill it in."""
_COMMIT = re.compile(r"\d+ [0-9a-f]{40,}")


def version_of(root: Path = ROOT) -> str:
    """Return the version of a source tree or an installation."""
    if commit := commit_of(root):
        seconds, name = commit.split()
        return f"{SERIES}.{time.strftime('%Y%m%d%H%M%S', time.gmtime(int(seconds)))}+g{name[:8]}"
    # Its age is unknown, but an upgrade must still tell it from other source.
    return f"{SERIES}.0+s{_source_digest(root)[:8]}"


def age_key(version: str) -> list[int]:
    """Return a key that sorts versions from old to new. Commits of one second are equal."""
    return [int(part) for part in version.partition("+")[0].split(".") if part.isdecimal()]


def commit_of(root: Path = ROOT) -> str:
    """Return `SECONDS ID` of the commit that a tree comes from; empty if nothing says."""
    for source in (_ask_git, _read_stamp):
        with suppress(OSError):
            if found := _COMMIT.match(source(root)):
                return found[0]
    return ""


def write_stamp(copy: Path) -> None:
    """Record this tree's commit in a copy of it."""
    # setuptools copies by hard links, and the original must not change.
    (copy / STAMP).unlink(missing_ok=True)
    (copy / STAMP).write_text(commit_of() + "\n")


def _ask_git(root: Path) -> str:
    # An installation may lie in the repository of another project.
    if not ((root / ".git").exists() and (root / "tools/sheepctl").exists()):
        return ""
    # With --git-dir, git also answers a daemon whose user does not own the checkout.
    command = ["git", "--git-dir=.git", "rev-list", "--max-count=1", "--timestamp", "HEAD", "--"]
    done = subprocess.run(command, cwd=root, stdin=subprocess.DEVNULL, capture_output=True)
    return done.stdout.decode()


def _read_stamp(root: Path) -> str:
    return (root / STAMP).read_text()


def _source_digest(root: Path) -> str:
    from hashlib import sha256  # Imported late: it loads OpenSSL.

    files = sorted([*root.glob("sheepfs/**/*.py"), *root.glob("storaged/**/*.py")])
    return sha256(b"".join(file.read_bytes() for file in files if file.is_file())).hexdigest()

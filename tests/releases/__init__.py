"""The daemon and the mount of each released commit, kept here since a clone may lack history.

After a release, add it to `RELEASES`, and:
    git archive COMMIT sheepfs storaged LICENSE | xz >tests/releases/COMMIT.tar.xz
"""

import shutil
import subprocess
from pathlib import Path

from releases import old_calls
from sheepfs.runtime import syscalls

RELEASES = {
    "65b9b00": "0.1.0",
    "b71d4b1": "0.2.0",
    "31ff734b": "0.2.0",
    "64228979": "0.3",
    "cfac6648": "0.4",
    "cf938291": "0.5",
    "1f8133bb": "0.6",
}
"""Commit -> how the version that it reports begins; oldest first."""
FIRST, *_, LATEST = RELEASES
STOP_ALL = ["31ff734b", "b71d4b1", FIRST]
"""The releases from which all daemons must stop for an upgrade."""
ROLLING = [each for each in RELEASES if each not in STOP_ALL]
"""The releases that may run beside this version."""


def unpack(release, directory):
    """Return the environment in which programs are those of a release."""
    directory.mkdir(exist_ok=True)
    archive = Path(__file__).with_name(f"{release}.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", directory], check=True)
    if release == FIRST:  # The tests start daemons with `python -m storaged`.
        (directory / "storaged/__main__.py").write_text("from storaged.main import run\nrun()\n")
    if release in STOP_ALL and old_calls.IS_NEEDED:
        for file in [*directory.glob("sheepfs/**/*.py"), *directory.glob("storaged/**/*.py")]:
            file.write_text(old_calls.adapted(file.read_text(), "todays_syscalls"))
        shutil.copy(syscalls.__file__, directory / "todays_syscalls.py")
    return {"PYTHONPATH": str(directory)}

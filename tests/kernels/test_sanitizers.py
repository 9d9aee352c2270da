"""The other tests of this folder again, with the kernels compiled under ASan and UBSan."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from e2e.soak import in_soak
from sheepfs import kernels

pytestmark = in_soak

FOLDER = Path(__file__).parent
CFLAGS = "-g -Werror -fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer"
RUN_TESTS = """
import sys, pytest
from sheepfs import kernels
assert kernels.FOLDER.is_relative_to(sys.argv[1]), kernels.FOLDER
sys.exit(pytest.main(sys.argv[2:]))
"""


def run(*argv, cwd, **variables):
    env = os.environ | variables
    done = subprocess.run(argv, cwd=cwd, env=env, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[:10000]
    return done.stdout


def test_the_kernels_pass_their_tests_under_sanitizers(tmp_path):
    built = shutil.ignore_patterns("*.so", ".build-*")
    shutil.copytree(kernels.FOLDER.parent, tmp_path / "sheepfs", ignore=built)
    run(sys.executable, "-m", "sheepfs.kernels.build", cwd=tmp_path, CC="gcc", CFLAGS=CFLAGS)
    run(
        *(sys.executable, "-c", RUN_TESTS, tmp_path, FOLDER, f"--ignore={__file__}"),
        # A report goes to descriptor 2 and ends the process: pytest would lose what it captured.
        *("-v", "--capture=sys", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'files'}"),
        cwd=tmp_path,
        LD_PRELOAD=run("gcc", "-print-file-name=libasan.so", cwd=tmp_path).strip(),
        # Python's own allocator would hide the ends of small objects, and it frees little at exit.
        PYTHONMALLOC="malloc",
        ASAN_OPTIONS="detect_leaks=0:allocator_may_return_null=1",
        UBSAN_OPTIONS="print_stacktrace=1",
        SHEEPFS_KERNELS="1",
    )

"""The other tests of this folder again, with the kernels compiled under ASan, UBSan and TSan."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from e2e.soak import in_soak
from sheepfs import kernels

pytestmark = in_soak

FOLDER = Path(__file__).parent
CFLAGS = "-g -Werror -fno-sanitize-recover=all -fno-omit-frame-pointer"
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


def run_sanitized(tmp_path, sanitizers, library, tests, **variables):
    built = shutil.ignore_patterns("*.so", ".build-*")
    shutil.copytree(kernels.FOLDER.parent, tmp_path / "sheepfs", ignore=built)
    flags = f"-fsanitize={sanitizers} {CFLAGS}"
    run(sys.executable, "-m", "sheepfs.kernels.build", cwd=tmp_path, CC="gcc", CFLAGS=flags)
    preloaded = run("gcc", f"-print-file-name={library}", cwd=tmp_path).strip()
    run(
        # The sanitizers of GCC 12 fail at some of the addresses that newer kernels choose.
        *("setarch", "--addr-no-randomize", "env", f"LD_PRELOAD={preloaded}"),
        *(sys.executable, "-c", RUN_TESTS, tmp_path, *tests),
        # A report goes to descriptor 2 and ends the process: pytest would lose what it captured.
        *("-v", "--capture=sys", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'files'}"),
        cwd=tmp_path,
        # Python's own allocator would hide the ends of small objects, and it frees little at exit.
        PYTHONMALLOC="malloc",
        SHEEPFS_KERNELS="1",
        **variables,
    )


def test_the_kernels_pass_their_tests_under_sanitizers(tmp_path):
    run_sanitized(
        *(tmp_path, "address,undefined", "libasan.so", [FOLDER, f"--ignore={__file__}"]),
        ASAN_OPTIONS="detect_leaks=0:allocator_may_return_null=1",
        UBSAN_OPTIONS="print_stacktrace=1",
    )


def test_the_kernels_with_threads_have_no_data_race(tmp_path):
    sources = sorted(kernels.FOLDER.glob("*.c"))
    tests = [FOLDER / f"test_{each.stem}.py" for each in sources if "pthread" in each.read_text()]
    assert tests
    run_sanitized(
        # TSan warns that it ignores fences. Ours order reads of another process's memory.
        *(tmp_path, "thread -Wno-tsan", "libtsan.so", [*tests, "-k", "not twin"]),
        TSAN_OPTIONS="halt_on_error=1",
    )

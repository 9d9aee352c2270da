"""A test that lacks a prerequisite is skipped with the reason; with `CI=true` it fails.

A reason that starts with "not applicable: " is one that no installation mends, such as another
processor or kernel. It is a skip everywhere.
"""

import os
import shutil

import pytest


def needs(*programs):
    """Return a mark that skips a test unless these programs are installed."""
    absent = [program for program in programs if not shutil.which(program)]
    return pytest.mark.skipif(bool(absent), reason=f"not installed: {', '.join(absent)}")


def _judged(report):
    is_ci = os.environ.get("CI", "").lower() in ("true", "1")
    if is_ci and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith("not applicable: "):
            report.outcome = "failed"
            report.longrepr = f"{reason} (with CI=true, a missing prerequisite is a failure)"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _judged((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _judged((yield))

"""Lint, format, import rules and types."""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.prerequisites import needs

ROOT = Path(__file__).parents[1]


def check(*argv):
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return done.stdout


@pytest.mark.parametrize("command", ["ruff check", "ruff format --check", "lint-imports", "mypy"])
def test_python(command):
    program, *arguments = command.split()
    check(Path(sys.executable).with_name(program), *arguments)


@needs("shellcheck")
def test_shell_scripts():
    found = check("grep", "-rlI", "^#!/usr/bin/env bash", "--exclude=*.py", ".ci", "tools", "tests")
    check("shellcheck", "-x", *found.splitlines())

"""Names in messages and suggested commands, and names that look alike."""

import os
import shlex
import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepctl.commandline.parser import build_parser
from sheepfs.admin.base.text import (
    command,
    excerpt,
    lookalike,
    message,
    note_lookalike,
    printable,
    quoted,
)
from sheepfs.runtime.feedback import SHOW_NOTE

SEEDED = settings(derandomize=True, deadline=None)
NAMES = ["vm1.raw", "my disk.raw", "it's.raw", '"x".raw', "-f.raw", "$(id);*.raw", "ü\\.raw"]


@pytest.mark.parametrize("name", NAMES)
def test_a_suggested_command_names_the_same_vdi(name):
    words = shlex.split(command("sheepctl vdi unlock --force", name))
    arguments = build_parser().parse_args(words[1:])
    assert (arguments.name, arguments.force) == (name, True)


def test_the_shell_reads_quoted_names_as_they_were():
    names = [*NAMES, "a\nb", "\x1b[2J'\\", os.fsdecode(b"\xff"), "\u202eab"]
    line = " ".join(map(quoted, names))
    assert line.isprintable()
    printed = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {line}"])
    assert os.fsdecode(printed).split("\0")[:-1] == names


def test_ordinary_names_are_left_alone():
    assert command("sheepctl snapshot list", "a/vm1@x.raw") == "sheepctl snapshot list a/vm1@x.raw"
    assert printable("grün\x1b") == "grün\\x1b"


@SEEDED
@given(st.text(st.characters()))
def test_no_control_character_gets_through(text):
    for shown in (printable(text), quoted(text), excerpt(text), *message(text).split("\n")):
        assert shown.isprintable()


def test_long_text_is_cut_and_keeps_its_advice():
    assert len(excerpt("x" * 10**6)) == 61
    shown = message("x" * 10**6 + ": try again")
    assert len(shown) < 4000
    assert shown.endswith(": try again")


@pytest.mark.parametrize(
    ("new", "old"),
    [
        ("DISK.raw", "disk.raw"),
        ("cafe\u0301.raw", "caf\xe9.raw"),
        ("w\u0435b.raw", "web.raw"),
        ("\u0412\u041c.raw", "\u0432\u043c.raw"),
        ("vml.raw", "vm1.raw"),
        ("vmO.raw", "vm0.raw"),
        ("vm\uff11.raw", "vm1.raw"),
        ("vm\u200b1\ufe0f.raw", "vm1.raw"),
        ("db\u2013a.raw", "db-a.raw"),
        (" vm1 .raw", "vm1.raw"),
    ],
)
def test_a_lookalike_is_found(new, old):
    assert lookalike(new, ["other.raw", new, old]) == old
    assert lookalike(old, [new]) == new


@pytest.mark.parametrize(
    ("new", "old"), [("vm1", "vm1"), ("vm1", "vm2"), ("fail", "fall"), ("a/vm1", "b/vm1")]
)
def test_names_that_anybody_tells_apart_are_no_lookalikes(new, old):
    assert lookalike(new, [old]) is None


def test_the_warning_shows_the_difference():
    said = []
    token = SHOW_NOTE.set(said.append)
    note_lookalike("w\u0435b", ["web"])
    note_lookalike("db", ["web"])
    SHOW_NOTE.reset(token)
    assert said == ["'w\\u0435b' looks just like 'web', which exists; they are different names"]

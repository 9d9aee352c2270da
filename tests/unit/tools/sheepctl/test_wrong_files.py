"""A wrong file gets one short line, and ordinary variants of a right one are read."""

import gzip
import io
import json
import logging
import os
import shlex
import textwrap

import pytest

from e2e.soak import slow
from sheepctl.__main__ import main
from sheepctl.commandline.parser import build_parser
from sheepctl.commands.metadata import read_export
from sheepctl.output import complain, print_facts, say
from sheepctl.sheep_cp import quote
from sheepfs.core.errors import UsageError
from sheepfs.core.metadata_export import Export
from sheepfs.core.records import ClusterConfig
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import Identity
from sheepfs.monitoring.logs import TextFormatter
from sheephost.system.token import Token

WRONG = {
    "empty": lambda path: path.touch(),
    "binary": lambda path: path.write_bytes(bytes(range(255, -1, -1)) * 8192),
    "escapes": lambda path: path.write_text("\x1b[2J\a" * 1000),
    "other JSON": lambda path: path.write_text(json.dumps({"format": "\x1b" * 100_000})),
    "starts well": lambda path: path.write_bytes(b'{"what": "' + b"\xff" * 100_000),
    "larger than memory": lambda path: (path.touch(), os.truncate(path, 1 << 40)),
    "directory": lambda path: path.mkdir(),
}


@slow
@pytest.mark.parametrize("kind", WRONG)
@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("metadata import d/export", "export"),
        ("inspect d", "sheepfs.json"),
        ("rescue --list --data d", "sheepfs.json"),
        ("identity renew d", "identity.crt"),
        ("identity issue admin bob --authority d", "authority.crt"),
    ],
)
def test_a_wrong_file_gets_one_short_line(kind, line, file, machine, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "d").mkdir()
    WRONG[kind](tmp_path / "d" / file)
    assert main(line.split(), machine) in (1, 2)
    (said,) = capsys.readouterr().err.splitlines()
    assert said.startswith("sheepctl: d")
    assert said.isprintable()
    assert len(said) < 250


EXPORT = Export("ab" * 16, "default", 1.0, 1, {"config": ClusterConfig("ab" * 16).encode()})


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: json.dumps(json.loads(text), sort_keys=True).encode(),
    ],
)
async def test_an_export_that_went_through_other_tools_is_read(change, tmp_path):
    (tmp_path / "export").write_bytes(change(EXPORT.encode().decode()))
    assert await read_export(str(tmp_path / "export")) == EXPORT


def test_a_compressed_export_is_recognised(machine, tmp_path, capsys):
    (tmp_path / "export").write_bytes(gzip.compress(EXPORT.encode()))
    assert main(["metadata", "import", str(tmp_path / "export")], machine) == 1
    assert "unpack it first" in capsys.readouterr().err


@pytest.fixture
def identity(tmp_path):
    Authority.create("c").issue("admin-1", "bob", tmp_path)
    return tmp_path


def test_an_identity_that_went_through_windows_is_read(identity):
    for file in identity.iterdir():
        file.write_bytes(file.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    assert Identity(identity).me.name == "bob"


def test_a_disk_image_is_no_key(identity):
    os.truncate(identity / "identity.key", 1 << 40)
    with pytest.raises(UsageError, match=r"identity\.key is not a PEM file"):
        Identity(identity)


def wrapped(word, indent=""):
    return textwrap.fill(word, 72, initial_indent=indent, subsequent_indent=indent)


@pytest.mark.parametrize(
    "mail",
    [
        wrapped,
        lambda word: wrapped(word, "> > ").replace("\n", "\r\n"),
        lambda word: wrapped(word, "\N{NO-BREAK SPACE}   "),
        lambda word: wrapped(word).replace("\n", "=\n"),
        lambda word: f"\ufeff\u201c{word}\u201d",
        lambda word: f"For sheepfs-mount:\n\n`sheepctl join {wrapped(word)} --disk /dev/sdb`\nBob",
    ],
)
def test_a_token_that_came_by_mail_is_read(mail, identity):
    token = Token.pack("c", "a:1", identity)
    text = mail(token.encode())
    assert Token.decode(text) == token
    assert Token.read(io.StringIO(text)) == token


def test_a_token_that_the_shell_has_split_is_one_argument(identity):
    token = Token.pack("c", "a:1", identity)
    word = token.encode()
    arguments = build_parser().parse_args(shlex.split(f"join {word[:3]} {word[3:]} --witness"))
    assert Token.decode("".join(arguments.token)) == token


def test_a_token_that_lacks_a_part_is_refused(identity):
    lines = wrapped(Token.pack("c", "a:1", identity).encode()).splitlines()
    for text in ("".join(lines[:-1]), "".join(lines[:3] + lines[4:]), "".join(lines)[:-4]):
        with pytest.raises(UsageError, match="a part is missing"):
            Token.decode(text)


@pytest.mark.parametrize("device", ["/dev/zero", "/dev/urandom"])
def test_endless_input_is_no_token(device):
    with open(device, encoding="utf-8") as stream, pytest.raises(UsageError, match="not a token"):
        Token.read(stream)


def test_control_characters_reach_neither_terminal_nor_log(capsys):
    name = "a\x1b]0;x\a\x9b\r"
    complain(UsageError(name))
    say(name)
    print_facts([(name, name)])
    print(quote(name))
    error = (UsageError, UsageError(name), None)
    print(TextFormatter().format(logging.LogRecord("x", 40, "", 0, name, None, error)))
    printed = "".join(capsys.readouterr())
    assert printed.count("\\x1b") == 7
    assert printed.replace("\n", "").isprintable()

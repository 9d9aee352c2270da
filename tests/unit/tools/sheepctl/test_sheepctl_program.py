"""sheepctl as a program: exit codes, one-line errors, completion."""

from __future__ import annotations

import argparse
import ast
import os
import re
import shlex
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from e2e.soak import slow
from sheepctl import commands as commands_package
from sheepctl.__main__ import main
from sheepctl.commandline.completion import script
from sheepctl.commandline.parser import build_parser
from sheepfs.core.errors import SheepError
from sheepfs.runtime.tasks import plain_errors
from unit.tools.sheepctl.sheepctl_support import commands

NOWHERE = ("--etcd", "127.0.0.1:1")


def sheepctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "sheepctl", *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_an_etcd_that_is_not_there_is_one_clear_line_and_exit_1() -> None:
    done = sheepctl("cluster", "status", *NOWHERE)
    assert done.returncode == 1
    assert done.stderr.count("\n") == 1
    assert "127.0.0.1:1" in done.stderr
    assert "etcd" in done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ("vdi", "create", "vm1", "5Q"),
        ("vdi", "create", "vm1", "2P"),
        ("vdi", "resize", "vm1", "huge"),
        ("vdi", "create", "vm1", "1G", "--mode", "999"),
        ("vdi", "create", "vm1", "1G", "--attribute", "owner"),
        ("vdi", "create", "a//b", "5G"),
        ("vdi", "create", "a@b", "5G"),
        ("vdi", "create", "vm1", "5G", "--copies", "6"),
        ("vdi", "create", "vm1"),
        ("vdi", "frobnicate"),
        ("--etcd", "127.0.0.1:nonsense", "vdi", "list"),
        ("--cluster", "a/b", "vdi", "list"),
        ("snapshot", "delete", "vm1"),
        ("snapshot", "rename", "vm1@a", "b@c"),
        ("snapshot", "protect", "vm1@"),
        ("trash", "purge"),
        ("vdi", "set", "vm1", "nonsense"),
    ],
)
def test_wrong_usage_is_exit_2_before_anything_is_asked(arguments: tuple[str, ...]) -> None:
    try:
        code: object = main([*NOWHERE, *arguments])
    except SystemExit as end:
        code = end.code
    assert code == 2


def test_options_may_stand_before_and_after_the_command() -> None:
    parser = build_parser()
    for line in (["--etcd", "h:1", "vdi", "list"], ["vdi", "list", "--etcd", "h:1"]):
        assert parser.parse_args(line).etcd == "h:1"


def test_every_command_has_its_function_in_a_module_of_its_name() -> None:
    functions = {
        file.stem: {f.name for f in ast.parse(file.read_text()).body if hasattr(f, "name")}
        for file in Path(commands_package.__file__).parent.glob("*.py")
    }
    for path, child in commands(build_parser()):
        if path[0] not in ("completion", "man"):
            module = child.get_default("module")
            assert module.partition("_")[0] == child.prog.split()[1]
            assert child.get_default("function") in functions[module]


def test_every_command_explains_itself_with_an_example() -> None:
    for _, parser in commands(build_parser()):
        name = parser.prog
        assert f"\n  {name}" in parser.format_help() or f'"$({name}' in parser.format_help()


def test_a_former_name_still_works() -> None:
    assert build_parser().parse_args(["node", "patience"]).function == "node_flapping"


def test_a_parser_for_some_words_has_their_commands_and_all_of_the_help() -> None:
    whole = build_parser()
    part = cache(lambda area: dict(commands(build_parser([area]))))
    for path, child in commands(whole):
        assert part(path[0])[path].format_help() == child.format_help()
    assert build_parser(["vdi"]).format_help() == whole.format_help()
    assert dict(commands(build_parser(["--help"]))).keys() == dict(commands(whole)).keys()


def test_help_loads_nothing_heavy() -> None:
    program = (
        "import sys; from sheepctl.commandline.parser import build_parser; build_parser();"
        " print({'trio', 'grpc', 'rich', 'argcomplete'} & sys.modules.keys())"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "set()\n"


@pytest.fixture
def stub(tmp_path: Path) -> Path:
    """A sheepctl that lists the names in $NAMES, one a line, and completes as the real one."""
    path = tmp_path / "sheepctl"
    path.write_text(
        '#!/bin/sh\nif [ "$2" = list ]; then echo "$NAMES"; exit; fi\n'
        f'exec {shlex.quote(sys.executable)} -m sheepctl "$@"\n'
    )
    path.chmod(0o755)
    return tmp_path


def complete(stub: Path, line: str, *names: str, breaks: str = " @:=") -> list[str]:
    """Complete `line` in a bash, in a cluster that has `names`."""
    words = re.findall(r"[^\s@]+|@", line) + ([""] if line.endswith((" ", "@")) else [])
    program = (
        f"{script('bash')}\nCOMP_LINE={shlex.quote(line)} COMP_POINT={len(line)}\n"
        f"COMP_WORDS=({shlex.join(words)}) COMP_CWORD={len(words) - 1}\n"
        f"COMP_WORDBREAKS={shlex.quote(breaks)}\n"
        '_python_argcomplete sheepctl; printf "%s\\n" "${COMPREPLY[@]}"'
    )
    where = {"PATH": f"{stub}:{os.environ['PATH']}", "NAMES": "\n".join(names)}
    done = subprocess.run(
        ["bash", "-c", program], capture_output=True, text=True, check=True, env=os.environ | where
    )
    assert done.stderr == ""
    return [reply.removesuffix(" ") for reply in done.stdout.splitlines() if reply]


@slow
@pytest.mark.parametrize(
    ("line", "replies"),
    [
        ("sheepctl vdi cr", ["create"]),
        ("sheepctl --etcd h:1 vdi create --cop", ["--copies"]),
        ("sheepctl completion f", ["fish"]),
        ("sheepctl disk l", ["list", "limit"]),
        ("sheepctl vdi info v", ["vm1.raw", "vm1@daily.raw", "vm1@weekly.raw"]),
        ("sheepctl vdi delete vm1.raw w", ["web.raw"]),
        ("sheepctl vdi create v", []),
        ("sheepctl trash restore 1", ["17"]),
        ("sheepctl snapshot delete vm1@", ["daily.raw", "weekly.raw"]),
        ("sheepctl snapshot delete vm1@d", ["daily.raw"]),
    ],
)
def test_bash_completes_commands_options_and_names(
    stub: Path, line: str, replies: list[str]
) -> None:
    names = ("vm1.raw", "vm1@daily.raw", "vm1@weekly.raw", "web.raw", "17")
    assert complete(stub, line, *names) == replies


def test_bash_runs_nothing_that_a_name_says(stub: Path) -> None:
    name = "vm$(touch pwned);`touch pwned` x"
    (reply,) = complete(stub, "sheepctl vdi info vm", name)
    assert shlex.split(reply) == [name]
    assert not Path("pwned").exists()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_every_shell_has_a_completion_script(shell: str) -> None:
    assert "sheepctl" in script(shell)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_whoever_ends_it_what_is_begun_is_cleaned_up(number: signal.Signals) -> None:
    """A guest that is frozen for a snapshot would stay so."""
    program = """
import time
from sheepctl import __main__

def main():
    try:
        print("begun", flush=True)
        time.sleep(60)
    finally:
        print("cleaned up")

__main__.main = main
__main__.run()
"""
    argv = ["env", "--default-signal", sys.executable, "-c", program]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as it:
        assert it.stdout is not None
        assert it.stdout.readline() == "begun\n"
        it.send_signal(number)
        assert it.stdout.read() == "cleaned up\n"


@pytest.mark.parametrize(("kind", "code"), [(SheepError, 1), (KeyboardInterrupt, 130)])
def test_notes_of_an_error_its_cause_and_its_groups_are_printed(
    kind: type[BaseException],
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def noted(error: BaseException, note: str) -> BaseException:
        error.add_note(note)
        return error

    async def fail(_: argparse.Namespace) -> int:
        error = noted(kind(), "own")
        error.__cause__ = noted(OSError(), "cause")
        with pytest.raises(kind), plain_errors():
            raise noted(BaseExceptionGroup("", [error]), "unwrapped")
        raise noted(BaseExceptionGroup("", [error]), "group")

    monkeypatch.setattr("sheepctl.commands.node.node_drain", fail)
    assert main(["node", "drain", "1", *NOWHERE]) == code
    lines = capsys.readouterr().err.splitlines()
    for note in ("own", "cause", "unwrapped", "group"):
        assert lines.count(f"sheepctl: {note}") == 1

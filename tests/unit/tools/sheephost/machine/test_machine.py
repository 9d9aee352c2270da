"""The fake machine answers as the real one does, and leaves nothing to the real host."""

import inspect

import pytest

from fakes.machine import FakeMachine
from sheepfs.core.errors import TerminalError
from sheephost.machine.machine import Machine


def test_the_fake_replaces_each_method_that_reaches_the_host():
    inherited = {name for name in vars(Machine) if not name.startswith("_")} - {*vars(FakeMachine)}
    assert inherited == {"run", "require_root", "role"}  # These only call other methods.
    for name, real in vars(Machine).items():
        if inspect.isfunction(real) and not name.startswith("_"):
            fake = getattr(FakeMachine, name)
            assert [*inspect.signature(fake).parameters] == [*inspect.signature(real).parameters]
            assert inspect.iscoroutinefunction(fake) == inspect.iscoroutinefunction(real), name


@pytest.mark.parametrize("kind", [Machine, FakeMachine])
async def test_programs_and_plain_files(kind, tmp_path):
    machine = kind(tmp_path)
    if kind is FakeMachine:
        machine.answers |= {"echo": "hello\n", "sh": (2, "first\nlast\n")}
        machine.missing = {"no-such-program"}
    failing = ["sh", "-c", "printf 'first\\nlast\\n' >&2; exit 2"]
    assert machine.run("echo", "hello") == "hello\n"
    with pytest.raises(TerminalError, match=r"^sh -c .* failed: last$"):
        machine.run(*failing)
    for done in await machine.execute_async(failing), machine.execute_apart(failing, b"", 60):
        assert (done.returncode, done.stderr) == (2, "first\nlast\n")
    assert machine.missing_programs("sh", "no-such-program") == ["no-such-program"]
    (file := tmp_path / "file").touch()
    assert not any([machine.is_device(file), machine.is_busy(file), machine.is_installing()])
    assert machine.mounted_device(tmp_path) is None

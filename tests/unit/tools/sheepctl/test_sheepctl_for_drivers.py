"""What programs rely on in sheepctl: errors as JSON, repeatable requests, exact names, ids."""

from __future__ import annotations

import json
from argparse import Namespace

import pytest

from fakes.sheepctl_bench import Bench
from fakes.snapshot_taker import KEYS
from sheepctl.commands import vdi as vdi_commands
from sheepctl.output import print_json
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import LockRecord
from unit.tools.sheepctl.sheepctl_support import names, snapshot

HOLDER = "host1:1:/mnt"


@pytest.mark.parametrize(
    ("line", "exit_code", "code", "holder"),
    [
        ("vdi info vm2", 1, "not_found", None),
        ("vdi get vm1 owner", 1, "not_found", None),
        ("vdi create vm1 1G", 1, "exists", None),
        ("vdi create vm1 2G --exist-ok", 1, "conflict", None),
        ("vdi delete vm1", 1, "in_use", HOLDER),
        ("vdi unlock vm1", 2, "in_use", HOLDER),
        ("vdi create a@b 1G", 2, "invalid", None),
    ],
)
def test_an_error_is_json_too(
    sheepctl: Bench, line: str, exit_code: int, code: str, holder: str | None
) -> None:
    vdi = sheepctl.good("vdi create vm1 1G --json").json["id"]
    sheepctl.put(KEYS.lock(vdi), LockRecord(vdi, 1, HOLDER).encode())
    prose = sheepctl.bad(exit_code, line)
    done = sheepctl(line, "--json")
    assert (done.code, done.err) == (exit_code, prose)
    message = prose.removeprefix("sheepctl: ").strip()
    facts = {"code": code, "message": message, "retry": bool(holder), "holder": holder}
    assert done.json == {"error": facts}


def test_a_wrong_command_line_is_json_too(
    sheepctl: Bench, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        sheepctl("vdi create vm1 --json")
    out, err = capsys.readouterr()
    assert json.loads(out)["error"]["code"] == "invalid"
    assert "usage:" in err


def test_an_error_never_mixes_with_other_output(
    sheepctl: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def half(_: Namespace) -> int:
        print_json([])
        raise UnreachableError("gone")

    monkeypatch.setattr(vdi_commands, "vdi_list", half)
    for line, out in (("vdi list", "[]\n"), ("metadata export - --cluster other", "")):
        done = sheepctl(line, "--json")
        assert done.out == out
        assert json.loads(done.err.splitlines()[-1])["error"]["code"]


def test_create_takes_mode_and_attributes_and_can_be_repeated(sheepctl: Bench) -> None:
    line = "vdi create a 1G --mode 644 --attribute os=debian --attribute x=y=z --exist-ok --json"
    made = sheepctl.good(line).json
    assert (made["mode"], made["attributes"]) == (0o644, {"os": "debian", "x": "y=z"})
    assert sheepctl.good(line).json == made
    assert sheepctl.good("vdi create b 1G --attribute os=bsd --json").json["mode"] == 0o600
    assert sheepctl.good("vdi list --names --attribute os=debian").out == "a.raw\n"
    assert sheepctl.good("vdi list --names --attribute os").out == "a.raw\nb.raw\n"


def test_exact_names_and_ids(sheepctl: Bench) -> None:
    vdi = sheepctl.good("vdi create disk.img 1G --exact --json").json["id"]
    sheepctl.good("vdi create other 1G")
    sheepctl.bad(1, "vdi delete other --exact")
    sheepctl.good(f"vdi rename {vdi} 7 --by-id --exact")
    assert names(sheepctl, "vdi") == ["7", "other.raw"]
    number = snapshot(sheepctl, "7", "t")
    assert sheepctl.good(f"snapshot info {number} --by-id --json").json["name"] == "7@t"
    assert sheepctl.good(f"snapshot list {vdi} --by-id --names").out == "7@t\n"
    sheepctl.good(f"vdi set {number} a=b --by-id")
    assert sheepctl.good("snapshot list --attribute a=b --names").out == "7@t\n"
    sheepctl.bad(2, "vdi info other --by-id")


def test_deleting_with_snapshots_frees_the_name_and_can_be_repeated(sheepctl: Bench) -> None:
    for first in ("vdi list", "vdi delete a"):
        sheepctl.good("vdi create a 1G")
        snapshot(sheepctl, "a.raw", "t")
        sheepctl.good(first)
        (done,) = sheepctl.good("vdi delete a --with-snapshots --json").json["deleted"]
        assert (done["snapshots"], done["deleted_snapshots"]) == ([], ["a@t.raw"])
    for line in ("vdi delete a --with-snapshots", "snapshot delete a@t"):
        sheepctl.bad(1, line)
        assert sheepctl.good(line, "--missing-ok", "--json").json["deleted"] == []


def test_unlock_spares_another_host(sheepctl: Bench) -> None:
    vdi = sheepctl.good("vdi create a 1G --json").json["id"]
    sheepctl.put(KEYS.lock(vdi), LockRecord(vdi, 1, HOLDER).encode())
    spared = sheepctl.good("vdi unlock a --holder host2 --json").json
    assert spared == {"name": "a.raw", "taken_from": None, "held_by": HOLDER}


def test_a_bare_size_and_a_similar_name_get_a_note(sheepctl: Bench) -> None:
    assert "has no unit" in sheepctl.good("vdi create web 20").err
    assert "looks just like" in sheepctl.good("vdi create Web 1G").err

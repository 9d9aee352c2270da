"""sheepctl's help leads to the usual jobs, advertises one spelling of each, and forgives typos."""

import json
import re
import shlex
import sys
from functools import cache, partialmethod
from io import StringIO

import pytest
from argcomplete import CompletionFinder

from sheepctl.__main__ import main
from sheepctl.commandline import outline, suggestions
from sheepctl.commandline.completion import complete
from sheepctl.commandline.man import PROGRAMS, escape, page
from sheepctl.commandline.outline import DUPLICATES, OUTLINES
from sheepctl.commandline.parser import build_parser, parse

SCREEN_LINES, SCREEN_COLUMNS = 24, 80
ALIASES = {
    "disk": "vdi",
    "vdi ls": "vdi list",
    "vdi rm": "vdi delete",
    "node patience": "node flapping",
}


@pytest.fixture(autouse=True)
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", str(SCREEN_COLUMNS))


whole = cache(build_parser)


def parser_of(path):
    parser = whole()
    for word in path.split():
        parser = parser.commands[word]
    return parser


def below(parser):
    """Yield a parser and all that are below it, each once."""
    yield parser
    for command in dict.fromkeys(parser.commands.values()):
        yield from below(command)


def groups():
    return [parser for parser in below(whole()) if parser.commands]


def listed(text):
    """Return the first word of each line in the lists of a help."""
    return re.findall(r"^  (?!sheepctl)([a-z][\w-]*)  ", text, re.MULTILINE)


def refusal(line, capsys):
    with pytest.raises(SystemExit) as end:
        parse(whole(), line.split())
    out, err = capsys.readouterr()
    assert (end.value.code, out) == (2, "")
    return err


def test_every_command_is_in_exactly_one_section():
    """If this fails, name the new command in tools/sheepctl/commandline/outline.py."""
    placed = [
        f"{group} {name}".strip()
        for group, each in OUTLINES.items()
        for names in each.sections.values()
        for name in names
    ]
    assert sorted(["", *placed, *DUPLICATES]) == sorted(parser.path for parser in below(whole()))


def test_a_command_that_the_outline_lacks_is_among_the_usual_ones(monkeypatch):
    lacking = outline.Outline("", {"usual": "resume", "rare": "pause set start"})
    monkeypatch.setitem(OUTLINES, "scrub", lacking)
    assert listed(parser_of("scrub").format_help()) == ["resume", "status", "pause", "set", "start"]


def test_the_help_of_each_group_lists_its_sections_and_fits_the_screen():
    for group in groups():
        text = group.format_help()
        assert listed(text) == group.advertised()
        assert all(f"\n{heading}:\n" in text for heading in OUTLINES[group.path].sections)
        assert max(map(len, text.splitlines())) < SCREEN_COLUMNS, group.prog
        assert len(text.splitlines()) <= 80, group.prog


def test_what_services_run_is_set_apart():
    for path in (
        "host linger",
        "host await-locks",
        "host upkeep",
        "metadata follow",
        "alert serve",
        "schedule serve",
    ):
        group, name = path.split()
        assert name in listed(parser_of(group).format_help().partition(outline.FOR_SERVICES)[2])


def test_examples_are_accepted_and_use_advertised_spellings():
    for each in OUTLINES.values():
        for line in each.examples.splitlines():
            words = shlex.split(re.split(r"  | [&<]", line)[0])[1:]
            function = parse(whole(), words).function
            assert "_".join(words).replace("-", "_").startswith(function)
            assert not " ".join(words).startswith(tuple(DUPLICATES))


@pytest.mark.parametrize(
    ("job", "group", "command"),
    [
        ("create a disk", "vdi", "create"),
        ("resize", "vdi", "resize"),
        ("take a snapshot", "vdi", "snapshot"),
        ("roll it back", "vdi", "rollback"),
        ("is all well", "cluster", "status"),
        ("slow", "cluster", "history"),
        ("add a host", "cluster", "token"),
        ("replace a drive", "drive", "replace"),
        ("back up", "backup", "run"),
        ("restore a VM", "vm", "restore"),
        ("upgrade", "host", "restart"),
        ("reboot", "host", "maintenance"),
    ],
)
def test_a_usual_job_is_on_the_first_screen_of_the_help_and_of_its_group(job, group, command):
    first = whole().format_help().splitlines()[:SCREEN_LINES]
    assert any(re.match(rf"  sheepctl {group} {command} .*  .*{job}", line) for line in first)
    second = parser_of(group).format_help().splitlines()[:SCREEN_LINES]
    assert command in listed("\n".join(second))


@pytest.mark.parametrize(("spelling", "advertised"), [*DUPLICATES.items(), *ALIASES.items()])
def test_another_spelling_is_not_listed_and_says_what_it_stands_for(spelling, advertised):
    group, _, name = spelling.rpartition(" ")
    assert name not in listed(parser_of(group).format_help())
    assert f"sheepctl {advertised}" in parser_of(spelling).format_help()


def test_the_former_name_of_an_option_works_and_is_not_listed():
    assert str(parse(whole(), ["join", "TOKEN", "--disk", "/dev/sdb"]).disk) == "/dev/sdb"
    assert "--disk" not in parser_of("join").format_usage()


def test_disk_works_like_vdi(sheepctl):
    sheepctl.add_disk("vm1.raw")
    assert sheepctl.good("disk rename vm1 web").out
    assert sheepctl.good("disk ls --names").out == "web.raw\n"
    for line in ("list --json", "info none"):
        assert sheepctl(f"disk {line}") == sheepctl(f"vdi {line}")


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("disc list", ["vdi"]),
        ("disks", ["vdi"]),
        ("stauts", ["cluster status"]),
        ("snapshots list", ["snapshot"]),
        ("resize vm1 4G", ["vdi resize"]),
        ("rollback", ["vdi rollback"]),
        ("vdi craete", ["vdi create"]),
        ("VDI list", ["vdi"]),
        ("disk remove vm1", ["vdi delete"]),
        ("disk replace 4", ["drive replace"]),
        ("vdi mv a b", ["vdi rename"]),
        ("drive rm 4", ["drive remove"]),
        ("backup target rm nas", ["backup target remove"]),
        ("cluster join", ["join"]),
        ("cluster recov", ["cluster recover", "cluster recovery"]),
        ("cluster remove", []),
        ("rezise", ["vdi resize"]),
        ("snapshot craete", ["vdi snapshot"]),
        ("host add", ["cluster token", "join"]),
        ("host maint", ["host maintenance"]),
        ("ls", ["vdi list", "snapshot list", "trash list", "alert list", "host list"]),
        ("vm resize", ["vdi resize"]),
        ("quota add", []),
        ("host stop", []),
        ("vdi frobnicate", []),
    ],
)
def test_a_mistyped_command_gets_suggestions_instead_of_all_choices(line, meant, capsys):
    said = refusal(line, capsys)
    assert re.findall(r"^  sheepctl (.+?)  ", said, re.MULTILINE) == meant
    assert said.endswith("--help` lists the commands.\n")
    assert "choose from" not in said


def test_a_suggestion_says_what_the_command_does_though_its_group_was_not_built(capsys):
    with pytest.raises(SystemExit):
        main(["vdi", "replace"])
    assert capsys.readouterr().err == (
        "usage: sheepctl vdi COMMAND ...\n"
        "sheepctl vdi: error: there is no command 'replace'\n"
        "Did you mean this?\n"
        "  sheepctl drive replace  replace a drive of this host with a new one\n"
        "`sheepctl vdi --help` lists the commands.\n"
    )


def test_a_typo_is_an_error_in_json_too(capsys):
    with pytest.raises(SystemExit) as end:
        main(["vdi", "lsit", "--json"])
    assert end.value.code == 2
    assert "sheepctl vdi list" in json.loads(capsys.readouterr().out)["error"]["message"]


def test_the_commands_for_a_tried_job_exist_and_the_tried_one_does_not():
    paths = {parser.path for parser in below(whole())}
    assert not paths & suggestions.JOBS.keys()
    assert set().union(*suggestions.JOBS.values()) <= paths - DUPLICATES.keys()


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("vdi create a 1G --copys 2", "--copys 2\nDid you mean --copies?\n"),
        ("backup target list --jsno=1", "--jsno=1\nDid you mean --json?\n"),
        ("host reset --dryrun --yess", "--dryrun --yess\nDid you mean --dry-run and --yes?\n"),
        ("vdi list --frobnicate", "--frobnicate\n"),
        ("vdi info a json", "json\n"),
    ],
)
def test_a_mistyped_option_gets_a_suggestion_and_the_usage_of_its_command(line, ending, capsys):
    said = refusal(line, capsys)
    assert said.startswith(f"usage: sheepctl {' '.join(line.split()[:2])} ")
    assert said.endswith(f"error: unrecognized arguments: {ending}")


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("sheepctl s", ["snapshot", "settings", "scrub", "schedule"]),
        ("sheepctl d", ["drive "]),
        (
            "sheepctl snapshot ",
            ["list", "info", "tree", "delete", "rename", "protect", "unprotect"],
        ),
        ("sheepctl disk r", ["resize", "rollback", "rename", "restore"]),
        ("sheepctl --cl", ["--cluster "]),
        ("sheepctl join --d", ["--drive", "--dry-run"]),
    ],
)
def test_completion_offers_the_advertised_spellings_in_order(line, offered, monkeypatch):
    # argcomplete would take over the descriptor 9 for its log, and end the process.
    replies = StringIO()
    call = partialmethod(CompletionFinder.__call__, exit_method=sys.exit, output_stream=replies)
    monkeypatch.setattr(CompletionFinder, "__call__", call)
    monkeypatch.setattr(CompletionFinder, "_init_debug_stream", lambda _: None)
    for name, value in {"_ARGCOMPLETE": 1, "COMP_LINE": line, "COMP_POINT": len(line)}.items():
        monkeypatch.setenv(name, str(value))
    with pytest.raises(SystemExit):
        complete(build_parser(line.split()))
    assert replies.getvalue().split("\v") == offered


def test_the_man_page_has_every_command_in_the_order_of_the_help():
    headings = re.findall(r"^\.SS (.*)", page(PROGRAMS[0], build_parser()), re.MULTILINE)
    assert headings[:3] == ["sheepctl vdi", "sheepctl vdi list", "sheepctl vdi info"]
    assert sorted(["sheepctl", *headings]) == sorted(escape(each.prog) for each in below(whole()))

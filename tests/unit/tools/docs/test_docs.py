"""What the manual names is there: files, links, headings, invariants, commands, messages."""

from __future__ import annotations

import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from harness.paths import REPOSITORY
from sheepctl.commandline.parser import build_parser, parse

PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]
INVARIANTS = REPOSITORY / "docs" / "invariants.md"
PRODUCT = ("sheepfs", "storaged", "tools")
# Other projects' docs are cited too: by URL, or as .rst files.
OUR_DOCS = re.compile(r"(?<![\w/])docs/[\w/-]+\.(?:md|yml|json|png)\b(?:#[\w-]+)?")

each_page = pytest.mark.parametrize(
    "page", PAGES, ids=lambda page: str(page.relative_to(REPOSITORY))
)


def prose(text: str) -> str:
    """Return Markdown without its fenced code, where `#` begins a comment."""
    return re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)


def anchors(text: str) -> set[str]:
    """Return the anchors that GitHub makes of the headings."""
    found = set()
    for heading in re.findall(r"^#+ (.+)", prose(text), re.MULTILINE):
        words = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = first = re.sub(r"[^\w -]", "", words.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{first}-{repeats}"
        found.add(anchor)
    return found


def resolves(link: str, origin: Path) -> bool:
    """Return whether a link in the file `origin` leads to a file, and to a heading in it."""
    path, _, anchor = link.partition("#")
    target = origin.parent / path if path else origin
    return target.exists() and (not anchor or anchor in anchors(target.read_text()))


def test_anchors_are_those_of_github() -> None:
    text = "# A host's `etcd`, 6.9\n```\n# comment\n```\n## Limits\n## [Limits](a.md)\n"
    assert anchors(text) == {"a-hosts-etcd-69", "limits", "limits-1"}


@each_page
def test_links_lead_to_a_file_and_a_heading(page: Path) -> None:
    links = re.findall(r"\]\(([^):]+)\)", prose(page.read_text()))
    assert not [link for link in links if not resolves(link, page)]


@each_page
def test_paths_that_a_page_names_exist(page: Path) -> None:
    text = page.read_text()
    named = re.findall(r"`((?:sheepfs|storaged|tools|tests|systemd|docs)/[\w/.@-]+)`", text)
    assert not [path for path in named if not (REPOSITORY / path).exists()]


def test_modules_named_by_the_end_of_their_path_exist() -> None:
    modules = [path for top in (*PRODUCT, "tests") for path in (REPOSITORY / top).rglob("*.py")]
    endings = {"/".join(path.parts[start:]) for path in modules for start in range(len(path.parts))}
    named = {name for page in PAGES for name in re.findall(r"`([\w/]+\.py)`", page.read_text())}
    assert not sorted(named - endings)


def test_pages_that_the_source_names_exist() -> None:
    missing = [
        f"{path.relative_to(REPOSITORY)}: {link}"
        for top in (*PRODUCT, "tests", "systemd")
        for path in (REPOSITORY / top).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
        for link in OUR_DOCS.findall(path.read_text(errors="replace"))
        if not resolves(link, REPOSITORY / "README.md")
    ]
    assert not missing


def test_every_invariant_that_is_cited_is_told() -> None:
    told = set(re.findall(r"^\*\*(I\d+)\.", INVARIANTS.read_text(), re.MULTILINE))
    sources = [path for top in PRODUCT for path in (REPOSITORY / top).rglob("*.py")]
    cited = {name for p in (*sources, *PAGES) for name in re.findall(r"\bI\d+\b", p.read_text())}
    assert cited <= told


def test_the_index_lists_every_page_for_administrators() -> None:
    docs = REPOSITORY / "docs"
    listed = set(re.findall(r"\]\(([^)#]+)", (docs / "README.md").read_text()))
    pages = {str(page.relative_to(docs)) for page in docs.glob("*/**/*.md")}
    assert not [page for page in pages - listed if not page.startswith("internals/")]


@pytest.mark.slow
def test_the_reference_matches_the_code() -> None:
    reference = runpy.run_path(str(REPOSITORY / "tools/docs/reference.py"))
    is_current = reference["PAGE"].read_text() == reference["page"]()
    assert is_current, "a command or a setting has changed: run `tools/manual reference`"


@pytest.mark.slow
def test_the_manual_builds_without_a_warning(tmp_path: Path) -> None:
    build = ["mkdocs", "build", "--config-file=tools/docs/mkdocs.yml", f"--site-dir={tmp_path}"]
    subprocess.run([sys.executable, "-m", *build], cwd=REPOSITORY, check=True)


def test_sheepctl_accepts_the_commands_of_the_examples() -> None:
    parser, refused = build_parser(), []
    for page in REPOSITORY.glob("docs/*/**/*.md"):
        if page.parent.name == "internals" or page.name == "commands.md":
            continue
        text = page.read_text().replace("\\\n", "")
        for line in re.findall(r"^(?: {4,}|\$ )sheepctl (.+?)(?:;| [&|<>]|$)", text, re.MULTILINE):
            try:
                parse(parser, shlex.split(line, comments=True))
            except SystemExit as end:
                if end.code:
                    refused.append(f"{page.name}: {line}")
    assert not refused


def quoted_messages() -> list[str]:
    """Return the messages that the tables of findings and errors and the tutorial quote."""
    pages = ("docs/reference/findings.md", "docs/operation/troubleshooting.md")
    tables = "".join((REPOSITORY / page).read_text() for page in pages)
    rows = "".join(re.findall(r"^\| message \|.*\n((?:\|.*\n)+)", tables, re.MULTILINE))
    first_cells = "".join(row.split("|")[1] for row in rows.splitlines())
    tutorial = (REPOSITORY / "docs/guide/tutorial.md").read_text()
    return re.findall(r"`(.+?)`", first_cells) + re.findall(r"(?s)```text\n(.+?)```", tutorial)


def test_quoted_messages_are_in_the_code() -> None:
    """A reader searches the manual for the words on the screen, so they must be the same."""
    code = "".join(path.read_text() for top in PRODUCT for path in (REPOSITORY / top).rglob("*.py"))
    code = re.sub(r'"\n +f?"', "", code)  # Join strings that continue on the next line.
    # Messages are put together at run time, so look for the phrases between their variable parts.
    phrases = re.split(r"\S*\d\S*|[…,;\n]", "\n".join(quoted_messages()))
    assert not [phrase for phrase in phrases if phrase.strip() not in code]

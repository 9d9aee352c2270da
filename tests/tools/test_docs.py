"""What the documentation names is there: files, links, headings, invariants."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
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

"""What the documentation names is there: files, links, invariants."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").glob("*.md"))]
INVARIANTS = REPOSITORY / "docs" / "invariants.md"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_what_a_page_names_is_there(page: Path) -> None:
    text = page.read_text()
    links = {page.parent / link for link in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", text)}
    named = re.findall(r"`((?:sheepfs|storaged|tools|tests|systemd|docs)/[\w/.@-]+)`", text)
    missing = [
        str(path) for path in (*links, *(REPOSITORY / n for n in named)) if not path.exists()
    ]
    assert not missing


def test_every_invariant_that_is_cited_is_told() -> None:
    told = set(re.findall(r"^\*\*(I\d+)\.", INVARIANTS.read_text(), re.MULTILINE))
    sources = [
        p for top in ("sheepfs", "storaged", "tools") for p in (REPOSITORY / top).rglob("*.py")
    ]
    cited = {name for p in (*sources, *PAGES) for name in re.findall(r"\bI\d+\b", p.read_text())}
    assert cited <= told


def test_modules_named_without_their_folder_exist() -> None:
    tops = ("sheepfs", "storaged", "tools", "tests")
    modules = {path.name for top in tops for path in (REPOSITORY / top).rglob("*.py")}
    named = {name for page in PAGES for name in re.findall(r"`(\w+\.py)`", page.read_text())}
    assert not named - modules

"""A MkDocs hook that takes the menu from the manual's index, so that pages are listed only once."""

import re
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any


def on_config(config: MutableMapping[str, Any]) -> None:
    """Make a section of the menu from each heading of the index, with the pages linked below it."""
    docs = Path(config["docs_dir"])
    sections = {}
    for section in (docs / "README.md").read_text().split("\n## ")[1:]:
        title, _, text = section.partition("\n")
        sections[title] = re.findall(r"\]\(([\w/-]+\.md)\)", text)
    # The index names only the internals to begin with. Architecture leads to the others.
    internals = {f"internals/{page.name}" for page in docs.glob("internals/*.md")}
    sections["Internals"] += sorted(internals.difference(*sections.values()))
    config["nav"] = ["README.md", *({title: pages} for title, pages in sections.items() if pages)]

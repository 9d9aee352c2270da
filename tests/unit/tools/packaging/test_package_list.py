"""A checkout imports any folder; an installation has only those that pyproject.toml lists."""

import tomllib

from harness.paths import REPOSITORY


def test_every_folder_of_the_source_is_installed():
    settings = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["tool"]["setuptools"]
    roots = [REPOSITORY / top for top in ("sheepfs", "storaged", *settings["package-dir"].values())]
    folders = {
        ".".join(path.parent.relative_to(root.parent).parts)
        for root in roots
        for path in root.rglob("*.py")
    }
    assert folders == set(settings["packages"])

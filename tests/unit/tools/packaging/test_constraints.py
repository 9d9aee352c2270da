"""Each library has one pinned version, and the tests run with it."""

import tomllib
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from harness.paths import REPOSITORY


def test_each_dependency_is_pinned_within_its_range_and_installed():
    lines = (REPOSITORY / "tools/packaging/constraints.txt").read_text().splitlines()
    pinned = dict(line.split("==") for line in lines if not line.startswith("#"))
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    for wanted in (Requirement(line) for group in groups for line in group):
        if wanted.name == "sheepfs" or (wanted.marker and not wanted.marker.evaluate()):
            continue
        version = pinned.get(canonicalize_name(wanted.name))
        assert version, f"{wanted.name} is not pinned: run tools/renew-constraints"
        assert version in wanted.specifier, f"{wanted} has changed: run tools/renew-constraints"
        assert metadata.version(wanted.name) == version, f"tools/test installs {wanted.name}"

"""Filters and pages."""

from __future__ import annotations

import re
import time
from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ebs import (
    instance_filters,
    modifications,
    places,
    snapshot_actions,
    status,
    tags,
    volume_actions,
)
from ebs.api_errors import ApiError
from ebs.filters import page, select
from fakes.aws_client import MODELS

PATHS = {
    "size": "Size",
    "on": "On",
    "at": "At",
    "state": "Parts.State",
    "tag:": "Tags",
    "tag-key": "Tags.Key",
}
DISKS = [
    {"Id": "a", "Size": 8, "On": True, "At": 0.0, "Parts": [{"State": "x"}, {"State": "y"}]},
    {"Id": "b", "Size": 16, "On": False, "Tags": [{"Key": "Name", "Value": "db*1"}]},
    {"Id": "c", "Size": 80, "Tags": [{"Key": "Name", "Value": "db-1"}, {"Key": "x", "Value": ""}]},
]


def chosen(*filters: tuple[str, list[str]]) -> str:
    wanted = [{"Name": name, "Values": values} for name, values in filters]
    return "".join(disk["Id"] for disk in select(DISKS, wanted, PATHS))


def test_values_are_or_and_filters_are_and() -> None:
    assert chosen() == "abc"
    assert chosen(("size", ["8", "80"])) == "ac"
    assert chosen(("size", ["8", "80"]), ("tag:Name", ["db*"])) == "c"
    assert chosen(("on", ["true"])) == chosen(("at", ["1970-01-01T00:00:00.000Z"])) == "a"
    assert chosen(("state", ["y"])) == "a"
    assert chosen(("tag-key", ["x"])) == chosen(("tag:x", [""])) == "c"


def test_patterns_have_stars_question_marks_and_escapes() -> None:
    assert chosen(("tag:Name", ["d?*1"])) == "bc"
    assert chosen(("tag:Name", [r"db\*1"])) == "b"
    assert chosen(("tag:Name", ["DB*"])) == "", "case counts"


@given(st.text("ab?*", max_size=8), st.text("ab", max_size=8))
def test_patterns_match_as_those_of_shells_do(pattern: str, text: str) -> None:
    disk = {"Tags": [{"Key": "k", "Value": text}]}
    found = select([disk], [{"Name": "tag:k", "Values": [pattern]}], PATHS)
    assert bool(found) == fnmatchcase(text, pattern)


def test_many_stars_take_no_time(record_stall) -> None:
    start = time.perf_counter()
    disk = {"Tags": [{"Key": "k", "Value": "a" * 256}]}
    assert not select([disk], [{"Name": "tag:k", "Values": ["*a" * 200 + "b"]}], PATHS)
    # With backtracking it would never get here.
    record_stall("a filter with 200 stars", time.perf_counter() - start, 1)


@pytest.mark.parametrize("name", ["", "colour", "tag", "tag:", "tag-key:x"])
def test_an_unknown_filter_is_refused(name: str) -> None:
    if name == "tag:":  # a tag without a name: nobody has it
        assert chosen((name, ["x"])) == ""
    else:
        with pytest.raises(ApiError, match="is invalid"):
            chosen((name, ["x"]))


@pytest.mark.parametrize(
    ("action", "paths"),
    [
        ("DescribeVolumes", volume_actions.FILTERS),
        ("DescribeVolumesModifications", modifications.FILTERS),
        ("DescribeVolumeStatus", status.FILTERS),
        ("DescribeSnapshots", snapshot_actions.FILTERS),
        ("DescribeFastSnapshotRestores", snapshot_actions.FAST_FILTERS),
        ("DescribeTags", tags.FILTERS),
        ("DescribeInstances", instance_filters.INSTANCES),
        ("DescribeInstanceStatus", instance_filters.STATUSES),
        ("DescribeInstanceTypes", instance_filters.TYPES),
        ("DescribeRegions", places.REGION_FILTERS),
        ("DescribeAvailabilityZones", places.ZONE_FILTERS),
    ],
)
def test_all_filters_that_amazon_documents_are_there(action: str, paths: dict[str, str]) -> None:
    text = MODELS["ec2"].operation_model(action).input_shape.members["Filters"].documentation
    names = re.findall(r"<li> ?<p> ?<code>([\w.-]+)(?:</code>|:&lt;)", text)
    assert {"tag:" if name == "tag" else name for name in names} == set(paths)


@given(st.sets(st.integers(0, 99)), st.integers(5, 20), st.data())
def test_pages_neither_repeat_nor_skip(ids: set[int], size: int, data: st.DataObject) -> None:
    there = {f"{number:02}" for number in ids}
    seen: list[str] = []
    token = None
    while True:
        found, token = page([{"Id": each} for each in there], ["Id"], size, token)
        seen += [each["Id"] for each in found]
        if token is None:
            break
        there -= {seen[data.draw(st.integers(0, len(seen) - 1))]}  # deleted after it was listed
    assert seen == sorted(f"{number:02}" for number in ids)


def test_a_bad_page_is_refused() -> None:
    for most in (4, 1001):
        with pytest.raises(ApiError):
            page([], ["Id"], most, None)
    for token in ("ä", "x", "_w=="):
        with pytest.raises(ApiError, match="NextToken"):
            page([], ["Id"], None, token)

"""The developers' tour stays true to the code."""

import re
import sys

from e2e.soak import slow
from harness.paths import REPOSITORY

TOUR = (REPOSITORY / "docs/internals/tour.md").read_text()


def test_the_methods_that_it_names_are_in_the_files_that_it_names():
    paths = set(re.findall(r"`((?:sheepfs|storaged)/[\w/]+\.py)`", TOUR))
    sources = [(REPOSITORY / path).read_text() for path in paths]
    for owner, method in re.findall(r"`([A-Z]\w+)\.(\w+)`", TOUR):
        definition = re.compile(rf"\nclass {owner}\b.*\n(?:(?: .*)?\n)*? .*def {method}\(")
        assert any(map(definition.search, sources)), f"{owner}.{method}"


@slow
def test_its_example_reaches_the_suggested_breakpoint():
    example, called = {}, set()
    exec(re.search(r"```python\n(.*?)```", TOUR, re.DOTALL)[1], example)
    tracer = sys.gettrace()
    sys.settrace(lambda frame, *_: called.add(frame.f_code.co_qualname))
    try:
        example["test_one_write"]()
    finally:
        sys.settrace(tracer)
    assert {"Replicator.submit", "Journal.accept", "SegmentFlushing.flush_for"} <= called

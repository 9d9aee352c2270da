"""The developers' tour stays true to the code."""

import re
import sys

from e2e.soak import slow
from harness.paths import REPOSITORY

TOUR = (REPOSITORY / "docs/internals/tour.md").read_text()
SECTIONS = re.split(r"^## ", TOUR.partition("## Try it")[0], flags=re.MULTILINE)
NOT_FUNCTIONS = {"disk", "fdatasync", "log", "prev", "version"}
NOT_IN_THE_EXAMPLE = {
    # The simulation has a stand-in for the tap, which passes the first write on without a batch.
    *("Tap._try_lane", "Tap._read", "Volume.write_many", "Attached.write_many"),
    # Nothing fails.
    *("CommitLane.give_up", "Sender.send_stale"),
}


def functions_in(text):
    """Return the methods and functions that a text names, such as `Journal.accept` or `_track`."""
    return set(re.findall(r"`(_?[A-Z]\w+\.\w+|[a-z_]+)`", text)) - NOT_FUNCTIONS


def is_defined(name, source):
    owner, _, function = name.rpartition(".")
    if owner:
        return re.search(rf"\nclass {owner}\b.*\n(?:(?: .*)?\n)*? .*def {function}\(", source)
    return re.search(rf"^(?:def |static \w+ \*?){function}\(", source, re.MULTILINE)


def test_the_functions_that_a_section_names_are_in_the_files_that_it_names():
    for section in SECTIONS:
        paths = re.findall(r"`((?:sheepfs|storaged)/[\w/]+\.(?:py|h))`", section)
        sources = [(REPOSITORY / path).read_text() for path in set(paths)]
        for name in functions_in(section):
            assert any(is_defined(name, source) for source in sources), name


@slow
def test_its_example_takes_both_ways_as_it_tells_them():
    example, called = {}, set()
    exec(re.search(r"```python\n(.*?)```", TOUR, re.DOTALL)[1], example)
    tracer = sys.gettrace()
    sys.settrace(lambda frame, *_: called.add(frame.f_code.co_qualname))
    try:
        example["test_two_commits"]()
    finally:
        sys.settrace(tracer)
    told = functions_in("".join(each for each in SECTIONS if not each.startswith("The same")))
    assert told - called == NOT_IN_THE_EXAMPLE

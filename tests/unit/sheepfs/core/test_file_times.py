"""Which time follows which."""

from sheepfs.core.file_times import MOST_LEAD_S, MOST_SKEW_S, next_time

NOW = 1.8e9 + 0.25


def test_a_change_gets_the_present_or_else_the_next_second():
    assert next_time(NOW - 1, NOW) == NOW
    assert next_time(NOW - 0.1, NOW) == NOW + 0.75
    assert next_time(NOW + 3600, NOW) == NOW + 3600.75


def test_the_present_replaces_a_time_in_the_far_future():
    assert next_time(NOW + MOST_SKEW_S + 1, NOW) == NOW


def test_a_stream_of_changes_stays_near_the_clock():
    last = NOW
    for number in range(20_000):
        before, last = last, next_time(last, NOW + number / 100)
        assert before < last <= NOW + number / 100 + MOST_LEAD_S + 1

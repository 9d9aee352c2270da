"""Where what is appended goes, by what the kernel knows of the size."""

from __future__ import annotations

from sheepfs.mount.appends import Appends


def test_what_the_kernel_appends_at_the_end_stays_there() -> None:
    appends = Appends(100)
    assert appends.place(100, 10, 100) == 100
    assert appends.place(110, 10, 100) == 110  # of the same append
    assert appends.place(500, 10, 500) == 500  # behind what was written elsewhere
    assert appends.place(0, 10, 0) == 0  # after a truncation


def test_an_old_size_is_no_place_to_append_at() -> None:
    appends = Appends(100)
    assert appends.place(60, 40, 100) == 100
    assert appends.place(100, 40, 100) == 140  # of the same append
    assert appends.place(140, 10, 180) == 180  # the kernel counts on
    assert appends.place(180, 10, 190) == 190  # it was told the size before that one
    assert appends.place(200, 10, 200) == 200

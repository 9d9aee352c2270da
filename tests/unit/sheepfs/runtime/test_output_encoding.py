"""Standard output in a locale that is not UTF-8."""

import io
import sys

from sheepfs.runtime.output_encoding import tolerate_missing_characters


def test_what_the_locale_lacks_is_approximated_or_escaped(monkeypatch):
    stream = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr(sys, "stdout", stream)
    tolerate_missing_characters()
    print("ä…──羊\udcff", flush=True)
    assert stream.buffer.getvalue() == b"\xe4...--\\u7f8a\xff\n"

"""Reed-Solomon codes, and their two coders."""

import ctypes
from itertools import combinations, product

import pytest

from sheepfs.core.errors import UsageError
from sheepfs.core.stripes import MAX_DATA, MAX_PARITY, Code
from storaged.cold import galois, isal
from storaged.cold.reed_solomon import derive
from unit.storaged.cold.samples import noise

CODES = [Code(*each) for each in product(range(1, MAX_DATA + 1), range(1, MAX_PARITY + 1))]


@pytest.mark.parametrize("coder", [lambda: galois.multiply, isal.Isal], ids=["python", "isal"])
def test_any_k_shards_give_all_others(coder):
    multiply = coder()
    for code in CODES:
        shards = [noise(slot, 70) for slot in range(code.data)]
        shards += derive(code, dict(enumerate(shards)), range(code.data, code.shards), multiply)
        for lost in combinations(range(code.shards), code.parity):
            known = {slot: shard for slot, shard in enumerate(shards) if slot not in lost}
            assert list(derive(code, known, lost, multiply)) == [shards[slot] for slot in lost]


def test_the_parity_is_that_of_the_cauchy_matrix_of_isal():
    for code in CODES:
        theirs = ctypes.create_string_buffer(code.shards * code.data)
        ctypes.CDLL("libisal.so.2").gf_gen_cauchy1_matrix(theirs, code.shards, code.data)
        units = {slot: galois.unit_row(slot, code.data) for slot in range(code.data)}
        assert b"".join(derive(code, units, range(code.shards), galois.multiply)) == theirs.raw


@pytest.mark.parametrize("coder", [lambda: galois.multiply, isal.Isal], ids=["python", "isal"])
def test_short_shards_count_as_padded(coder):
    code, multiply = Code(2, 1), coder()
    padded = derive(code, {0: b"abc", 1: b"d\0\0"}, [2], multiply)
    assert derive(code, {0: b"abc", 1: b"d"}, [2], multiply) == padded
    assert list(derive(code, {0: b"", 1: b""}, [2], multiply)) == [b""]


@pytest.mark.parametrize("known", [{0: b"a"}, {0: b"a", 3: b"b"}, {0: b"a", -1: b"b"}])
def test_shards_that_the_code_cannot_use_are_refused(known):
    with pytest.raises(ValueError, match=r"2\+1"):
        derive(Code(2, 1), known, [1], galois.multiply)


def test_isal_is_not_let_past_the_end_of_a_shard():
    with pytest.raises(ValueError, match="do not fit"):
        isal.Isal()((b"\1\2",), [b"long", b"s"])


def test_codes_are_parsed():
    assert [Code.parse(str(code)) for code in CODES] == CODES
    assert Code.parse(" 4 + 2 ") == Code(4, 2)


@pytest.mark.parametrize("text", ["", "4", "0+2", "4+0", "9+1", "4+4", "4+2+1", "9" * 5000 + "+1"])
def test_other_codes_are_refused_with_the_limits(text):
    with pytest.raises(UsageError, match="1 to 8 data and 1 to 3 parity"):
        Code.parse(text)


def test_isal_is_used_where_it_is_installed():
    assert isinstance(isal.fastest_coder.__wrapped__(), isal.Isal)


def test_without_isal_python_codes(monkeypatch, caplog):
    monkeypatch.setattr(isal, "_LIBRARY", "libabsent.so.2")
    assert isal.fastest_coder.__wrapped__() is galois.multiply
    assert "libisal2" in caplog.text


def test_an_isal_that_is_wrong_for_one_shape_is_not_used(monkeypatch, caplog):
    class Wrong(isal.Isal):
        def __call__(self, matrix, shards):
            rows = super().__call__(matrix, shards)
            return rows[::-1] if (len(matrix), len(shards)) == (3, 5) else rows

    monkeypatch.setattr(isal, "Isal", Wrong)
    assert isal.fastest_coder.__wrapped__() is galois.multiply
    assert "wrong results" in caplog.text

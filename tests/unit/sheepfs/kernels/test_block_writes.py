"""The compiled kernel and its twin make the same records and files."""

import errno
import os
import random
from collections import Counter
from contextlib import ExitStack, suppress
from copy import deepcopy

import pytest

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.kernels import block_writes as twin
from storaged.store.segments.record import NEW, PAGES, SLOT, Record

DATA = memoryview(random.Random(0).randbytes(1100 * BLOCK_SIZE) + bytes(2 * BLOCK_SIZE))


@pytest.fixture
def fast():
    return kernels.compiled("block_writes")


def record_and_pages(rng):
    """Pages are unwritten, cached, loaded, lost, or raise KeyError."""
    record, places = Record(1), ({}, {}, {})
    record.version, record.lineage = rng.getrandbits(96), rng.getrandbits(32)
    record.packs = rng.randbytes(rng.choice([0, 8, 2040]))
    record.private, record.inherited = (rng.getrandbits(rng.choice([0, 99, 1031])) for _ in "ab")
    record.shared = rng.choice([0, 0, 127 << 1024, rng.getrandbits(1031)]) & ~record.private
    for block in rng.sample(range(1024), rng.choice([0, 5, 30, 30, 1024])):
        record.slots[block] = rng.randbytes(SLOT.size)
    for position in rng.sample(PAGES, rng.choice([3, 7, 7])):
        record.slots[position] = rng.randbytes(SLOT.size)
        key, place = SLOT.unpack(record.slots[position])[:2], rng.randrange(3)
        if rng.random() < 0.9:
            places[place][key if place else key[0]] = rng.randbytes(BLOCK_SIZE)
        elif place:
            places[2][key] = rng.choice([None, bytes(BLOCK_SIZE)])
    return record.encode(), (*places[:2], places[2].__getitem__)


def stored(module, arguments, addresses, is_staged):
    addresses, memory = deepcopy(addresses), bytearray(len(arguments[4]))
    try:
        result = module.store(*arguments, addresses, memoryview(memory) if is_staged else None)
    except KeyError as error:
        result = str(error)
    blocks = addresses[1]
    assert not is_staged or memory.startswith(b"".join(blocks.values()))
    blocks.update({address: bytes(data) for address, data in blocks.items()})
    return result, addresses


def with_zeros(data, rng):
    data, share = bytearray(data), rng.choice([0.1, 0.5, 1])
    for at in range(0, len(data), BLOCK_SIZE):
        if rng.random() < share:
            data[at : at + BLOCK_SIZE] = bytes(BLOCK_SIZE)
    return data


def test_records_are_the_same_and_a_refusal_changes_nothing(fast):
    rng, outcomes = random.Random(1), Counter()
    for _ in range(700):
        record, pages = record_and_pages(rng)
        count = rng.choice([1, 1, 1, 2, 9, 9, 200] * 3 + [1024])
        first = rng.choice([0, rng.randint(0, 1024 - count), 1024 - count])
        data = DATA[-count * BLOCK_SIZE :] if rng.random() < 0.1 else DATA[: count * BLOCK_SIZE]
        data, is_staged = with_zeros(data, rng) if rng.random() < 0.3 else data, rng.random() < 0.5
        pool = list(range(7, 7 + count + rng.randrange(4)))
        addresses = pool, {1: b""}, pool[-1:], rng.choice([None, [3]])
        arguments = record, rng.getrandbits(64), rng.getrandbits(40), first, data, 1 << 34, pages
        result, after = stored(fast, arguments, addresses, is_staged)
        assert (result, after) == stored(twin, arguments, addresses, is_staged)
        if any(data) or not isinstance(result, tuple):  # Zeros over holes need no address.
            assert (after != addresses) == isinstance(result, tuple)
        outcomes[type(result)] += 1
        most, page = rng.choice([7, 31]), rng.randbytes(BLOCK_SIZE)
        assert (found := fast.surplus(record, most)) == twin.surplus(record, most)
        assert not found or fast.spilled(page, found[1]) == twin.spilled(page, found[1])
    assert len(outcomes) == 3
    assert outcomes[tuple] > 200


def test_the_kernel_stays_within_bad_records_and_ranges(fast):
    rng = random.Random(2)
    for _ in range(300):
        record, pages = record_and_pages(rng)
        bad = bytearray(record)
        bad[rng.randrange(24, rng.choice([29, len(bad)]))] = rng.getrandbits(8)
        bad = bytes(bad[: rng.choice([None, rng.randrange(len(bad))])])
        with suppress(ValueError, KeyError):
            fast.store(bad, 1, 1, 1023, DATA[:BLOCK_SIZE], 1, pages, ([5], {}, [], None))
            fast.surplus(bad, 0)
    for first, size in ((-1, BLOCK_SIZE), (1024, BLOCK_SIZE), (0, 1025 * BLOCK_SIZE), (0, 5)):
        with pytest.raises(ValueError, match="range"):
            fast.store(NEW, 1, 1, first, DATA[:size], 1, pages, ([5], {}, [], None))
    for staging in (bytearray(BLOCK_SIZE - 1), bytes(BLOCK_SIZE), 5):
        with pytest.raises(ValueError, match="staging"):
            fast.store(NEW, 1, 1, 0, DATA[:BLOCK_SIZE], 1, pages, ([5], {}, [], []), staging)


def test_blocks_are_located_alike(fast):
    def located(module, *arguments):
        with suppress(KeyError):
            return module.locate(*arguments)
        return "cold"

    rng, outcomes = random.Random(4), set()
    for _ in range(100):
        record, pages = record_and_pages(rng)
        for block in (0, 1023, *rng.sample(range(1024), 8)):
            found = located(fast, record, block, pages)
            assert found == located(twin, record, block, pages)
            outcomes.add(found)
    assert outcomes > {None, "cold", (0, 0)}
    for bad, block in ((NEW, -1), (NEW, 1024), (NEW[1:], 0)):
        with pytest.raises(ValueError, match="invalid"):
            fast.locate(bad, block, pages)


def test_only_blocks_without_newer_data_are_forgotten(fast):
    rng, equal = random.Random(3), [bytearray(1), bytearray(1)]
    for module in (fast, twin) * 20:
        unwritten, blocks = (
            {rng.randrange(30): rng.choice(equal) for _ in range(20)} for _ in "ab"
        )
        newer = [at for at, data in unwritten.items() if blocks.get(at) is not data]
        module.forget(unwritten, blocks)
        assert list(unwritten) == newer


@pytest.mark.parametrize("is_compiled", [False, True])
def test_blocks_get_to_each_copy_and_errors_are_raised(fast, is_compiled, tmp_path):
    write, addresses = (fast if is_compiled else twin).write, [1, 3, 4, *range(20, 70), 127]
    blocks = {at: bytes([at]) * BLOCK_SIZE for at in addresses}
    blocks[21] = memoryview(blocks[21])
    whole = b"".join(blocks.get(at, bytes(BLOCK_SIZE)) for at in range(128))
    with ExitStack() as stack:
        a, b, c = (stack.enter_context((tmp_path / n).open("w+b")).fileno() for n in "abc")
        write({0: [a], 1: [b, c]}, 64, addresses, blocks)
        for second in (b, c):
            assert os.pread(a, len(whole), 0) + os.pread(second, len(whole), 0) == whole
        with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
            write({0: [-1], 1: [b]}, 64, addresses, blocks)
        with pytest.raises(KeyError):
            write({0: [a]}, 64, addresses, blocks)


def test_blocks_that_were_hashed_ahead_are_stored_alike_and_in_place(fast):
    data = memoryview(bytearray(random.Random(1).randbytes(3 * BLOCK_SIZE)))

    def stored(module, *ahead):
        addresses = [7, 6, 5], {}, [], []
        record = module.store(NEW, 1, 1, 9, data, 1, ({}, {}, None), addresses, *ahead)
        return record, {address: bytes(block) for address, block in addresses[1].items()}

    for module in fast, twin:
        assert stored(twin) == stored(module, data, module.digests_of(data))
    with pytest.raises(ValueError, match="digests"):
        stored(fast, data, bytes(16))

"""Packed blocks: only what needs their bytes asks for them (C7), and they are never zeros (C6)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest

from fakes.faulty_disk import SECTOR, FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, layer_of
from storaged.store.doubts import Doubts
from storaged.store.format import META_OFFSET, META_SIZE, SUMS, UNKNOWN_SUM, block_sum
from storaged.store.objects import ObjectStore
from storaged.store.packed import UNKNOWN_PACK, Fetched, PackLostError
from store.helpers import apply, commit, copy, flush, get, open_store, put
from store.packs import (
    BASE,
    DATA,
    HEIR,
    NEW,
    PATH,
    P,
    Q,
    R,
    adopt,
    content,
    family,
    lent,
    needs,
    packed,
    patch_of,
    places,
    plain,
    recovered,
    sources,
)  # fmt: skip

ALL = SUMS[BLOCKS_PER_OBJECT]
EDGES = DATA | {0: DATA[0][:-9] + bytes(9), 1: bytes(9) + DATA[1][9:]}
START = BLOCK_SIZE - 9


def test_a_read_asks_for_all_of_its_packed_blocks_at_once() -> None:
    store = packed()
    for wait in (False, True):
        read = partial(store.read, BASE, 5, 700 * BLOCK_SIZE, wait=wait)
        assert needs(read) == {P: [0, 2, 600], Q: [1]}
    assert get(store, BASE, 3 * BLOCK_SIZE, 9) == bytes(9)
    assert store.directory.reader.locate(BASE, 0) is None


def test_a_loan_ends_with_its_own_block_only() -> None:
    store = packed()
    read = partial(get, store, BASE, 0, 9)
    with lent(store, P):
        with lent(store, P):
            assert not needs(read)
        assert not needs(read)
    assert needs(read) == {P: [0]}


def test_whole_blocks_are_written_discarded_copied_and_flushed_without_a_fetch() -> None:
    store = packed(disk := FaultyDisk())
    put(store, BASE, 0, NEW + bytes(BLOCK_SIZE))
    commit(store, layer_of(BASE))
    store.punch(BASE, 600 * BLOCK_SIZE, BLOCK_SIZE, 1 << 30)
    copy(store, BASE, HEIR, 2 * BLOCK_SIZE, NEW)
    flush(store)
    disk.lose_dirty_pages()
    disk.kill()
    store = recovered(disk)
    assert content(store, BASE) == {0: NEW, 2: DATA[2], 1023: DATA[1023]}
    assert content(store, HEIR) == {0: NEW, 2: NEW, 1023: DATA[1023]}


RAGGED: dict[str, Callable[[ObjectStore], object]] = {
    "write": lambda store: put(store, BASE, START, bytes(18)),
    "discard": lambda store: store.punch(BASE, START, 18, 1 << 30),
    "copy and write": lambda store: copy(store, BASE, HEIR, START, bytes(18)),
    "copy and discard": lambda store: store.punch(HEIR, START, 18, 1 << 30, pool=3, base=BASE),
}


@pytest.mark.parametrize("name", RAGGED)
def test_a_ragged_change_asks_for_both_edges_before_anything_changes(name: str) -> None:
    store = packed(disk := FaultyDisk())
    put(store, HEIR, 0, NEW, create=True)
    flush(store)
    before = store.list(3, 0)
    disk.calls.clear()
    assert needs(partial(RAGGED[name], store)) == {P: [0], Q: [1]}
    with store.packed.lent([Fetched(P, {0: DATA[0]})]):  # For another request, and not for long.
        assert needs(partial(RAGGED[name], store)) == {P: [0], Q: [1]}
    assert not {"pwrite", "punch", "rename"}.intersection(disk.calls)
    assert (store.list(3, 0), store.begin_flush()) == (before, None)
    with store.packed.lent([Fetched(P, {0: DATA[0]}), Fetched(Q, {1: DATA[1]})]):
        RAGGED[name](store)
    oid = HEIR if "copy" in name else BASE
    assert content(store, oid) == EDGES
    assert sources(store, oid) == dict.fromkeys(DATA, P) | {0: 0, 1: 0}


@pytest.mark.parametrize("name", RAGGED)
def test_a_ragged_change_of_a_lost_block_is_not_filled_up_with_zeros(name: str) -> None:
    store = packed()
    store.mark([HEIR])
    with lent(store, data=DATA | {1: None}), pytest.raises(PackLostError):
        RAGGED[name](store)
    assert content(store, BASE) == DATA
    assert not store.has(HEIR)


@pytest.mark.parametrize("block", [None, NEW, bytes(BLOCK_SIZE)], ids=["lost", "other", "zeros"])
def test_a_lost_or_wrong_packed_block_is_an_error_but_no_damage_here(block: bytes | None) -> None:
    store = packed()
    with lent(store, data=DATA | {2: block}), pytest.raises(PackLostError) as caught:
        get(store, BASE)
    assert list(caught.value.blocks) == [2]
    assert not store.get(BASE).damaged


def test_damage_beside_packed_blocks_is_found() -> None:
    store = plain(disk := FaultyDisk())
    adopt(store, BASE, places(P, [0, 1]))
    disk.rot(PATH, 2 * BLOCK_SIZE)
    assert store.check(BASE).blocks == (2,)
    with lent(store, data={0: None, 1: None}), pytest.raises(CorruptError):
        get(store, BASE)
    assert store.get(BASE).damaged


def test_a_peer_gets_packed_blocks_only_once_they_are_fetched() -> None:
    store = packed()
    doubts = Doubts(0, 0, store.sums(BASE), (bytes(ALL.size),))
    for work in (partial(store.vouch, BASE, doubts), partial(store.difference, BASE, bytes(8192))):
        assert needs(work) == {P: [0, 2, 600, 1023], Q: [1]}
        with lent(store):
            assert b"".join(work().blocks) == b"".join(DATA.values())
    with lent(store, data=dict.fromkeys(DATA)):
        assert not store.vouch(BASE, doubts).differs


def test_a_new_copy_inherits_a_peers_packs_without_a_fetch() -> None:
    peer, store = packed(), open_store(FaultyDisk())
    store.mark([BASE])
    store.inherit(BASE, store.compose(BASE, peer.layout(BASE), (), peer.sums(BASE)), pool=3, pg=0)
    assert store.digests(BASE, peer.rebasing.places(BASE)) == peer.sums(BASE)
    assert store.packs_of(BASE) == (P, Q)
    assert store.directory.superblock.has_packs


# -- suspects -------------------------------------------------------------------------------


def suspect() -> ObjectStore:
    """Return a store whose table has the checksum of a lost write to packed block 0."""
    store = packed(disk := FaultyDisk())
    put(store, BASE, 0, NEW)
    store.begin_flush()
    disk.kill()
    return open_store(disk)


def test_a_suspect_takes_the_checksums_of_packed_blocks_from_the_pack() -> None:
    store = suspect()
    for work in (store.digests, store.doubts, partial(store.accept_unverified, lineage=1)):
        assert needs(partial(work, BASE)) == {P: [], Q: []}
    assert BASE in store.suspects
    with lent(store):
        assert ALL.unpack(store.digests(BASE))[0] == block_sum(DATA[0])
        assert store.doubts(BASE).blocks == {0}
        store.accept_unverified(BASE, 1)
    assert content(store, BASE) == DATA


def test_a_suspect_believes_a_peer_only_about_the_same_pack() -> None:
    sums = ALL.unpack(suspect().digests(BASE, places(P, [0, 1]) | places(R, [2])))
    assert sums[:4] == (block_sum(DATA[0]), UNKNOWN_SUM, UNKNOWN_SUM, 0)
    assert sums[600] == UNKNOWN_SUM


def test_a_good_object_knows_its_checksums_without_a_fetch() -> None:
    store = packed()
    assert (store.digests(BASE), store.doubts(BASE)) == (store.sums(BASE), None)


def test_a_suspect_whose_pack_is_lost_has_no_holes_there() -> None:
    store = suspect()
    with lent(store, data=dict.fromkeys(DATA)):
        store.accept_unverified(BASE, 1)
        with pytest.raises(PackLostError) as caught:
            get(store, BASE)
    assert list(caught.value.blocks) == list(DATA)


@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize(
    ("start", "end"), [(0, 1), (1, 2), (2, 3), (3, 4), (0, 8), (1, 8), (8, 9), (8, 24)]
)
def test_lost_sectors_of_header_or_table_give_no_zeros(
    start: int, end: int, is_clean: bool
) -> None:
    store = packed(disk := FaultyDisk())
    store.close() if is_clean else disk.kill()
    disk.pwrite(disk.open(PATH), bytes((end - start) * SECTOR), META_OFFSET + start * SECTOR)
    store = open_store(disk)
    assert set(store.packs_of(BASE)) in ({P, Q}, {UNKNOWN_PACK})
    with lent(store, P, Q):
        with suppress(CorruptError):
            store.accept_unverified(BASE, 1)
        for i, block in DATA.items():
            with suppress(CorruptError):
                assert get(store, BASE, i * BLOCK_SIZE, BLOCK_SIZE) == block
    if start >= 8:
        assert content(store, BASE) == DATA


def test_a_copy_that_is_packed_while_it_vouches_does_not_vouch_for_the_holes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = plain(disk := FaultyDisk())

    def pread_after_adoption(fd: int, length: int, offset: int) -> bytes:
        monkeypatch.undo()
        adopt(store, BASE, places(P))
        return disk.pread(fd, length, offset)

    doubts = Doubts(0, 0, store.sums(BASE), (bytes(ALL.size),))  # The peer's file is empty.
    monkeypatch.setattr(disk, "pread", pread_after_adoption)
    assert not store.vouch(BASE, doubts).zero


def gone_back(disk: FaultyDisk, store: ObjectStore, oid: int, change: Callable[[], object]):
    """Restart with an object's file as it was before a change that keeps its version."""
    fd = disk.open(store.get(oid).path)
    before = disk.pread(fd, META_OFFSET + META_SIZE, 0)
    store.mark([oid])
    change()
    flush(store)
    assert not store.directory.catalog.bases(oid)
    store.close()
    disk.pwrite(fd, before, 0)
    disk.close(fd)
    store = open_store(disk)
    store.mark([oid])
    return store


def test_a_file_that_went_back_to_before_it_was_unpacked_names_its_packs() -> None:
    store = packed(disk := FaultyDisk())
    unpack = partial(apply, store, BASE, patch_of(store, BASE, BASE, DATA))
    store = gone_back(disk, store, BASE, unpack)
    assert needs(partial(store.write, BASE, START, bytes(18), 99)) == {P: [0], Q: [1]}
    put(store, BASE, 0, NEW)
    flush(store)
    assert content(store, BASE) == DATA | {0: NEW}


@pytest.mark.parametrize("then", ["discard", "pack again"])
def test_a_file_that_went_back_to_before_it_was_packed_counts_its_blocks(then: str) -> None:
    store = plain(disk := FaultyDisk())
    fd = disk.open(PATH)
    before = disk.pread(fd, META_OFFSET + META_SIZE, 0)
    adopt(store, BASE, places(P))
    store.close()
    disk.pwrite(fd, before, 0)
    disk.close(fd)
    store = open_store(disk)
    store.mark([BASE])
    if then == "discard":
        store.punch(BASE, 0, BLOCK_SIZE, 10**6)
        flush(store)
    else:
        adopt(store, BASE, places(Q))
    assert store.get(BASE).blocks == (len(DATA) - 1 if then == "discard" else 0)


def test_a_file_that_lost_the_last_header_of_its_packing_counts_its_blocks() -> None:
    store = plain(disk := FaultyDisk())
    store.rebasing.prepare(BASE, [P])
    store.rebasing.rebase(BASE, places(P))
    fd = disk.open(PATH)
    halfway = disk.pread(fd, META_OFFSET + META_SIZE, 0)
    flush(store)
    store.close()
    disk.pwrite(fd, halfway, 0)
    disk.close(fd)
    store = open_store(disk)
    store.mark([BASE])
    store.punch(BASE, 0, BLOCK_SIZE, 10**6)
    flush(store)
    assert store.get(BASE).blocks == len(DATA) - 1


def test_a_file_that_went_back_to_before_it_was_unshared_names_its_base() -> None:
    store = family(disk := FaultyDisk())
    store = gone_back(disk, store, HEIR, partial(store.unshare, HEIR, BASE))
    put(store, HEIR, 0, NEW)
    flush(store)
    store.delete(BASE)
    assert content(store, HEIR) == DATA | {0: NEW, 1: NEW}

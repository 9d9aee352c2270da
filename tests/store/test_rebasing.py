"""Rebasing: blocks move into packs and out of them, and no crash changes a byte (C3)."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count, product

import pytest

from fakes.faulty_disk import SECTOR, FaultyDisk
from sheepfs.core.errors import NoSpaceError, RetryableError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from sheepfs.core.wire import Buffer
from storaged.cold.pack_format import pack_id
from storaged.store import superblock
from storaged.store.entry import Place
from storaged.store.format import MAX_BASES, META_OFFSET, block_sum
from storaged.store.objects import ObjectStore
from storaged.store.put_aside import named_packs
from store.helpers import (
    DyingDisk,
    Killed,
    apply,
    commit,
    copy,
    flush,
    open_store,
    put,
    trim,
)
from store.packs import (
    BASE,
    DATA,
    HEIR,
    NEW,
    OTHER,
    PATH,
    P,
    Q,
    R,
    adopt,
    begin_rebase,
    content,
    family,
    lent,
    noise,
    packed,
    patch_of,
    places,
    plain,
    rebase,
    recovered,
    sources,
)  # fmt: skip

HEADER = META_OFFSET // BLOCK_SIZE
OF_HEIR = DATA | {1: NEW}


def own_blocks(disk: FaultyDisk, path: str = PATH) -> list[int]:
    fd = disk.open(path)
    found = [i for i in DATA if any(disk.pread(fd, BLOCK_SIZE, i * BLOCK_SIZE))]
    disk.close(fd)
    return found


def named(store: ObjectStore) -> list[int]:
    return list(store.directory.catalog.packs_of_group(3, 0))


def sync_only(disk: FaultyDisk, path: str = PATH) -> None:
    """Cut the power when one file has reached the disk, and nothing else has."""
    disk.fdatasync(disk.open(path))
    disk.lose_dirty_pages()
    disk.power_cut(random.Random(0))


# -- what moves -----------------------------------------------------------------------------


def test_adoption_changes_only_sources_and_space() -> None:
    store = plain(disk := FaultyDisk())
    before, table = store.get(BASE).info(), store.sums(BASE)
    adopt(store, BASE, places(P, [0, 1, 600]))
    assert store.get(BASE).info() == before._replace(allocated=2 * BLOCK_SIZE)
    assert (store.sums(BASE), content(store, BASE)) == (table, DATA)
    assert own_blocks(disk) == [2, 1023]
    assert store.check(BASE).is_good


def test_a_block_with_another_checksum_and_a_hole_stay() -> None:
    store = plain()
    put(store, BASE, 0, NEW)
    adopt(store, BASE, places(P) | {7: Place(P, 0), 8: Place(P, 9)})
    assert sources(store, BASE) == dict.fromkeys(DATA, P) | {0: 0}
    assert store.layout(BASE).sources[7:9] == bytes(2)


def test_an_unflushed_or_merely_logged_object_is_not_rebased() -> None:
    store = plain()
    store.grow_log()
    put(store, BASE, 0, NEW)
    for _ in range(2):
        with pytest.raises(RetryableError):
            begin_rebase(store, BASE, places(P))
        assert commit(store, layer_of(BASE))
    assert named(store) == []


def test_nothing_is_punched_before_both_syncs() -> None:
    store = plain(disk := FaultyDisk())
    begin_rebase(store, BASE, places(P))
    job = store.begin_objects(BASE)
    for _ in range(2):
        job.run()
        with pytest.raises(RetryableError):
            store.rebasing.shed(BASE)
        job = store.end_flush(job)
    assert own_blocks(disk) == list(DATA)


def test_a_block_returns_to_an_older_object_only_if_that_has_it_durably_as_its_own() -> None:
    store = family()
    rebase(store, HEIR, places(P))
    adopt(store, BASE, places(P, [0]))
    put(store, BASE, 2 * BLOCK_SIZE, NEW)
    rebase(store, HEIR, places(BASE))
    assert BASE not in sources(store, HEIR).values()
    flush(store)
    rebase(store, HEIR, places(BASE))
    assert sources(store, HEIR) == {0: P, 1: 0, 2: P, 600: BASE, 1023: BASE}
    store.delete(BASE)
    assert content(store, HEIR) == OF_HEIR


def test_a_newer_object_is_no_base() -> None:
    store = plain()
    put(store, HEIR, 0, DATA[0], create=True)
    flush(store)
    rebase(store, BASE, places(HEIR))
    assert set(sources(store, BASE).values()) == {0}


def test_with_255_bases_no_more_are_added_and_a_copy_keeps_the_packs() -> None:
    data = {i: noise(i) for i in range(MAX_BASES + 2)}
    wanted = {i: Place(pack_id(129, 3, i + 9), block_sum(data[i])) for i in range(MAX_BASES)}
    store = plain(data=data)
    adopt(store, BASE, wanted)
    with pytest.raises(RetryableError, match="too many bases"):
        rebase(store, BASE, {MAX_BASES: Place(P, block_sum(data[MAX_BASES]))})
    copy(store, BASE, HEIR)
    assert sources(store, HEIR) == sources(store, BASE)
    assert store.rebasing.places(HEIR)[MAX_BASES + 1] == Place(0, block_sum(data[MAX_BASES + 1]))
    assert store.check(HEIR).is_good


# -- torn headers ---------------------------------------------------------------------------


class HeaderDisk(FaultyDisk):
    """Keeps the durable and the new header of each write of one."""

    def __init__(self) -> None:
        super().__init__()
        self.headers: list[tuple[bytes, bytes]] = []

    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int:
        if offset == META_OFFSET:
            old = self._file(fd).durable_blocks.get(HEADER, bytes(BLOCK_SIZE))
            self.headers.append((old, bytes(data[:BLOCK_SIZE])))
        return super().pwrite(fd, data, offset)


def mixes(old: bytes, new: bytes) -> Iterator[bytes]:
    starts = range(0, BLOCK_SIZE, SECTOR)
    choices = (sorted({old[at : at + SECTOR], new[at : at + SECTOR]}) for at in starts)
    return map(b"".join, product(*choices))


def check_all_mixes(store: ObjectStore, disk: HeaderDisk, oid: int, wanted: dict) -> None:
    """Each block has its bytes and its old or new source, whichever sectors were written."""
    before, expected = sources(store, oid), content(store, oid)
    disk.headers.clear()
    rebase(store, oid, wanted)
    after, writes, entry = sources(store, oid), list(disk.headers), store.get(oid)
    assert after != before
    assert len(writes) == 2
    fd = disk.open(entry.path)
    for old, new in writes:
        for header in mixes(old, new):
            disk.pwrite(fd, header, META_OFFSET)
            store.directory.files.drop(entry)
            assert all(base in (before[i], after[i]) for i, base in sources(store, oid).items())
            assert content(store, oid) == expected


def test_each_mix_of_header_sectors_is_valid_for_a_plain_object() -> None:
    check_all_mixes(plain(disk := HeaderDisk()), disk, BASE, places(P))


def test_each_mix_of_header_sectors_is_valid_for_an_overlay() -> None:
    check_all_mixes(family(disk := HeaderDisk()), disk, HEIR, places(P))


def test_each_mix_of_header_sectors_is_valid_once_all_blocks_were_overwritten() -> None:
    store = packed(disk := HeaderDisk())
    for i, block in DATA.items():
        put(store, BASE, i * BLOCK_SIZE, block)
    flush(store)
    check_all_mixes(store, disk, BASE, places(R))


def test_each_mix_of_header_sectors_is_valid_when_the_last_packed_block_is_unpacked() -> None:
    store = packed(disk := HeaderDisk())
    apply(store, BASE, patch_of(store, BASE, BASE, DATA))
    flush(store)
    for header in mixes(*disk.headers[-1]):
        disk.pwrite(disk.open(PATH), header, META_OFFSET)
        store.directory.files.drop(store.get(BASE))
        with lent(store, P, Q):
            assert content(store, BASE) == DATA


@pytest.mark.parametrize("is_free", [False, True])
def test_each_mix_of_header_sectors_is_valid_for_a_repack(is_free: bool) -> None:
    store = packed(disk := HeaderDisk())
    if is_free:
        adopt(store, BASE, places(P))
    copy(store, BASE, HEIR)  # So the former packs are still lent.
    flush(store)
    check_all_mixes(store, disk, BASE, places(R))
    assert store.layout(BASE).layers == ((P, R) if is_free else (P, Q, R))


# -- crashes --------------------------------------------------------------------------------


def adopt_heir_and_base(store: ObjectStore) -> None:
    rebase(store, HEIR, places(P))
    adopt(store, BASE, places(P))


def adopt_base_alone(store: ObjectStore) -> None:
    adopt(store, BASE, places(P))


def repack_and_unpack(store: ObjectStore) -> None:
    adopt(store, BASE, places(P))
    adopt(store, BASE, places(Q))
    apply(store, BASE, patch_of(store, BASE, BASE, DATA))
    flush(store)


@pytest.mark.parametrize("work", [adopt_heir_and_base, adopt_base_alone, repack_and_unpack])
def test_a_crash_at_any_disk_call_changes_no_byte(work: Callable[[ObjectStore], None]) -> None:
    for calls in count():
        for seed in range(2):
            store = family(disk := DyingDisk())
            if work is not adopt_heir_and_base:
                store.directory.allow_packs()
            disk.calls_left = calls
            with suppress(Killed):
                work(store)
            is_done, disk.calls_left = disk.calls_left >= 0, 1 << 40
            disk.power_cut(random.Random(calls)) if seed else sync_only(disk)
            store = recovered(disk)
            assert (content(store, BASE), content(store, HEIR)) == (DATA, OF_HEIR), (calls, seed)
            assert store.directory.superblock.has_packs or not named(store)
        if is_done:
            break
    assert calls > 8


def test_replay_makes_a_logged_block_the_objects_own() -> None:
    store = packed(disk := FaultyDisk())
    store.grow_log()
    put(store, BASE, BLOCK_SIZE, NEW)
    assert commit(store, layer_of(BASE))
    disk.lose_dirty_pages()
    disk.kill()
    store = recovered(disk)
    assert (content(store, BASE), named(store)) == (DATA | {1: NEW}, [P])


def test_replay_brings_nothing_back_over_a_packed_block() -> None:
    store = plain(disk := FaultyDisk())
    store.grow_log()
    put(store, BASE, 0, NEW)
    assert commit(store, layer_of(BASE))
    put(store, BASE, 0, DATA[0])
    adopt(store, BASE, places(P))
    sync_only(disk)
    assert content(recovered(disk), BASE) == DATA


# -- heirs ----------------------------------------------------------------------------------


def test_an_heir_that_has_adopted_gets_no_copy_and_outlives_its_base() -> None:
    store = family()
    adopt_heir_and_base(store)
    store.delete(BASE)
    assert sources(store, HEIR) == dict.fromkeys(DATA, P) | {1: 0}
    assert (content(store, HEIR), named(store)) == (OF_HEIR, [P])


def test_on_a_full_disk_nothing_is_punched_that_an_heir_needs() -> None:
    store = family(disk := FaultyDisk())
    rebase(store, BASE, places(P))
    disk.fill(BLOCK_SIZE)
    with pytest.raises(NoSpaceError):
        store.rebasing.shed(BASE)
    assert (own_blocks(disk), content(store, HEIR)) == (list(DATA), OF_HEIR)


def change_base(store: ObjectStore, how: str) -> None:
    if how == "shed":
        store.rebasing.shed(BASE)
    elif how == "write":
        put(store, BASE, 0, NEW)
    else:
        put(store, OTHER, 0, NEW, create=True)
        for i in DATA.keys() - {0}:
            put(store, OTHER, i * BLOCK_SIZE, DATA[i])
        apply(store, BASE, patch_of(store, OTHER, BASE, [0]))


@pytest.mark.parametrize("how", ["shed", "write", "patch"])
@pytest.mark.parametrize("syncs", [0, 1])
def test_a_base_waits_for_the_header_of_an_heir_that_is_being_flushed(syncs: int, how: str) -> None:
    store = family(disk := FaultyDisk())
    rebase(store, BASE, places(P))
    begin_rebase(store, HEIR, places(P))
    job = store.begin_objects(HEIR)
    if syncs:
        job.run()
        assert store.end_flush(job) is not None
    change_base(store, how)
    sync_only(disk)
    assert content(recovered(disk), HEIR) == OF_HEIR


def test_a_base_waits_for_the_header_of_an_heir_that_has_discarded_its_blocks() -> None:
    store = family(disk := FaultyDisk())
    store.mark([HEIR])
    store.punch(HEIR, 2 * BLOCK_SIZE, 1022 * BLOCK_SIZE, 100)
    store.punch(HEIR, 0, BLOCK_SIZE, 101)
    store.delete(BASE)
    trim(store)
    disk.lose_dirty_pages()
    disk.kill()
    assert content(recovered(disk), HEIR) == {1: NEW}


def test_a_base_is_released_with_the_heirs_second_sync() -> None:
    store = family(disk := FaultyDisk())
    rebase(store, BASE, places(P))
    rebase(store, HEIR, places(P))
    disk.calls.clear()
    store.rebasing.shed(BASE)
    assert "fdatasync" not in disk.calls


# -- the catalog ----------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["stop", "kill", "kill after a trim", "lost index"])
def test_the_group_names_its_packs_after_a_restart(end: str) -> None:
    family(disk := FaultyDisk()).close()
    store = open_store(disk)
    adopt_heir_and_base(store)
    adopt(store, BASE, places(Q, [1]))
    if end == "kill after a trim":
        store.trim_marks()
    store.close() if end in ("stop", "lost index") else disk.kill()
    if end == "lost index":
        disk.unlink("index")
    store = open_store(disk)
    assert named(store) == [P, P, Q]
    assert (store.packs_of(BASE), store.dependents(P)) == ((P, Q), [])


def test_a_pack_is_named_until_its_last_object_lets_go() -> None:
    store = packed()
    catalog = store.directory.catalog
    copy(store, BASE, HEIR)
    assert (named(store), catalog.take_released()) == ([P, P, Q, Q], set())
    store.delete(BASE)
    assert (named(store), catalog.take_released()) == ([P, Q], {(3, 0)})
    put(store, HEIR, BLOCK_SIZE, NEW)
    rebase(store, HEIR, {})
    assert named(store) == [P]
    store.quarantine(HEIR)
    assert (named(store), named_packs(store, lambda oid: True)) == ([], {P})


def test_the_directory_gets_format_4_before_its_first_pack_and_keeps_it() -> None:
    store = family(disk := FaultyDisk())
    assert superblock.read(disk).format == 2
    store.rebasing.prepare(BASE, [P])
    sync_only(disk)
    assert superblock.read(disk).format == 4
    open_store(disk).close()
    assert superblock.read(disk).format == 4


def test_a_base_waits_for_the_header_of_an_heir_that_was_patched_data_first() -> None:
    store = family(disk := FaultyDisk())
    rebase(store, BASE, places(P))
    job = store.begin_patch(HEIR, patch_of(store, HEIR, HEIR, DATA), pool=3, pg=0)
    job.data_first = store.health
    job.run()
    store.end_patch(job)
    store.rebasing.shed(BASE)
    sync_only(disk)
    assert content(recovered(disk), HEIR) == OF_HEIR


def before_sync(disk: FaultyDisk, number: int, work: Callable[[], None]) -> None:
    """Let the loop work just before a thread's `number`th sync, and end the process there."""
    sync, calls = disk.fdatasync, count(1)

    def interrupted(fd: int) -> None:
        if next(calls) == number:
            del disk.fdatasync
            work()
            raise Killed
        sync(fd)

    disk.fdatasync = interrupted


@pytest.mark.parametrize("how", ["shed", "write", "patch"])
def test_a_base_waits_for_the_header_of_an_heir_that_a_thread_accepts(how: str) -> None:
    store = family(disk := FaultyDisk())
    rebase(store, BASE, places(P))
    store.mark([HEIR])
    better = patch_of(store, HEIR, HEIR, DATA)
    before_sync(disk, 3, lambda: change_base(store, how))
    with pytest.raises(Killed):
        store.accept_unverified(HEIR, 1, better)
    sync_only(disk)
    assert content(recovered(disk), HEIR) == OF_HEIR


def accept_beside(store: ObjectStore, disk: FaultyDisk, call: str, work, better=None) -> None:
    """Accept HEIR. At its first `call` for data, `work` runs until it ends or waits for HEIR."""
    real, lock_of, has_yielded = getattr(disk, call), store._sharing._lock_of, threading.Event()

    def asking(oid):
        has_yielded.set()
        return lock_of(oid)

    def interrupted(fd, *where):
        if not where or where[-1] < META_OFFSET:
            delattr(disk, call)
            store._sharing._lock_of = asking
            working.append(loop.submit(work))
            working[0].add_done_callback(lambda _: has_yielded.set())
            has_yielded.wait()
        return real(fd, *where)

    working = []
    setattr(disk, call, interrupted)
    with ThreadPoolExecutor(1) as loop:
        store.accept_unverified(HEIR, 1, better)
        working[0].result()


@pytest.mark.parametrize("call", ["fdatasync", "pread"])
@pytest.mark.parametrize("how", ["patch", "patch to zeros", "delete"])
def test_a_base_does_not_change_under_an_heir_that_a_thread_accepts(how: str, call: str) -> None:
    store = family(disk := FaultyDisk())
    put(store, OTHER, create=True)
    for i in DATA.keys() - {600}:
        put(store, OTHER, i * BLOCK_SIZE, DATA[i])
    zeros = patch_of(store, OTHER, BASE, [600])
    better = patch_of(store, HEIR, HEIR, [1]) if call == "fdatasync" else None
    store.mark([HEIR])
    store.close(clean=False)
    store = open_store(disk)
    if store.get(BASE).suspect:
        store.accept_unverified(BASE, 1)
    store.mark([BASE])
    work = {
        "patch": partial(change_base, store, "patch"),
        "patch to zeros": partial(apply, store, BASE, zeros),
        "delete": partial(store.delete, BASE),
    }[how]
    accept_beside(store, disk, call, work, better)
    assert content(store, HEIR) == OF_HEIR


def test_a_patch_of_a_base_waits_for_the_header_of_an_heir_that_a_thread_unshares() -> None:
    store = family(disk := FaultyDisk())
    store.mark([HEIR, BASE])
    before_sync(disk, 2, lambda: change_base(store, "patch"))
    with pytest.raises(Killed):
        store.unshare(HEIR, BASE)
    sync_only(disk)
    assert content(recovered(disk), HEIR) == OF_HEIR

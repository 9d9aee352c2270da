"""What each row does, and what the daemon's work looks like through the store's door."""

import errno

import pytest

from sheepfs.core.errors import CorruptError, DiskError, StaleObjectError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, layer_of
from sheepfs.core.withheld import withheld_sum
from storaged.store.format import block_sum
from storaged.store.packed import Fetched, PackLostError, PacksNeededError
from storaged.store.rows import NOTHING, Block, Delete, Move, Patch, Repair, Write, quarantined
from storaged.store.segments import store
from storaged.store.segments.draft import Draft
from storaged.store.segments.keys import PRESENT, obsolete_keys
from unit.storaged.store.segments.rig import MEDIUM, PACK, SMALL, Rig, block, oid

A, B, C = oid(1), oid(2), oid(3)
TEN = b"".join(map(block, range(1, 11)))


@pytest.fixture
def rig():
    made = Rig()
    made.write(A, 0, TEN, NOTHING)
    return made


def rebase(rig, name, blocks):
    stat = rig.stat(name)
    rig.apply(Patch(name, stat.version, stat.lineage, stat.version, stat.lineage, blocks))


@pytest.mark.parametrize(
    ("row", "error"),
    [
        (Write(A, 0, b"x", 7, 8), StaleObjectError),
        (Write(B, 0, b"x", 0, 8), StaleObjectError),
        (Write(B, 0, b"x", 7, 8, A), StaleObjectError),
        (Write(A, 0, b"a repeated row", 0, 1), type(None)),
        (Write(A, OBJECT_SIZE, b"x", 1, 8), UsageError),
        (Write(oid(2, 1), 0, b"", 1, 8, A), UsageError),
        (Patch(A, 1, 5, 8, 0, {}), StaleObjectError),
        (Patch(A, 1, 0, 8, 0, {1024: Block()}), UsageError),
        (Patch(A, 1, 0, 8, 0, {0: Block(block(9)), 1: Block(b"short")}), UsageError),
        (Patch(B, 0, 0, 8, 0, {0: Block(checksum=5, holder=A)}), StaleObjectError),
        (Repair(A, 1, {0: block(9)}), CorruptError),
        (Move(A, 1, B), UsageError),
        (Delete(A, 0), StaleObjectError),
    ],
)
def test_a_refused_row_changes_nothing_and_its_batch_goes_on(rig, row, error):
    results = rig.call("apply", [row, Write(A, len(TEN), block(11), 1, 2)])
    assert list(map(type, results)) == [error, type(None)]
    assert rig.read(A, 0, 11) == TEN + block(11)
    assert rig.used() == 11


@pytest.mark.parametrize("parent", [0, NOTHING, A], ids=["write", "create", "copy"])
def test_a_late_retry_succeeds_and_undoes_nothing(rig, parent):
    rig.apply(Write(B, 0, b"", 0, 1, NOTHING), first := Write(B, 0, block(20), 1, 2, parent))
    rig.apply(Write(B, 0, block(30), 2, 3), first)
    assert (rig.stat(B).version, rig.read(B, 0)) == (3, block(30))


def test_a_rows_buffer_may_be_reused_after_the_reply(rig):
    rig.write(A, 0, buffer := bytearray(block(7)))
    buffer[:] = block(8)
    assert rig.read(A, 0) == block(7)


def test_a_whole_object_is_written_copied_and_discarded():
    rig, data = Rig(MEDIUM), b"".join(map(block, range(1, 1025)))
    rig.write(A, 0, data, NOTHING)
    rig.write(B, 0, b"", A)
    rig.write(A, 0, OBJECT_SIZE)
    rig.call("flush")
    rig.restart()
    assert rig.used() == 1024
    assert (rig.read(A, 0, 1024), rig.read(B, 0, 1024)) == (bytes(OBJECT_SIZE), data)
    rig.delete(B)
    assert rig.used() == 0


def test_the_oldest_heir_gets_a_deleted_bases_blocks_where_they_lie(rig):
    rig.write(B, 0, block(20), A)
    rig.write(C, 1, block(30), B)
    before = rig.call("table", C)
    assert before.sources[:3] == tuple(map(layer_of, (B, C, A)))
    assert rig.used() == 12
    rig.delete(A)
    assert (rig.used(), rig.stat(B).blocks, rig.stat(C).blocks) == (11, 10, 1)
    rig.delete(B)
    assert rig.used() == 10
    rig.write(C, 5, block(40))
    assert rig.call("table", C).addresses == before.addresses


@pytest.mark.parametrize("steps", range(5))
def test_a_copy_that_is_made_during_a_sweep_keeps_its_blocks(rig, steps):
    rig.write(C, 0, b"", A)
    rig.delete(A)
    rig.call("flush")
    rig.rest()
    rig.store.tick()
    for _ in range(steps):
        rig.step()
    rig.write(B, 0, b"", C)
    rig.rest()
    rig.write(C, 0, block(20))
    assert rig.used() == 11
    assert rig.read(B, 0, 10) == TEN


@pytest.mark.parametrize("steps", range(7))
def test_an_heir_that_moves_during_a_sweep_keeps_its_blocks(rig, steps):
    rig.write(B, 0, b"", A)
    rig.delete(A)
    rig.call("flush")
    rig.restart()
    rig.stat(B)
    rig.disk.is_cold = True
    rig.store.tick()
    for _ in range(steps):
        rig.step()
    rig.apply(Move(B, 2, aside := quarantined(B, 1)))
    assert (rig.used(), rig.read(aside, 0, 10)) == (10, TEN)


def test_a_family_that_keeps_growing_is_swept():
    rig = Rig(MEDIUM)
    rig.write(A, 0, TEN, NOTHING)
    rig.write(B, 0, block(20), A)
    rig.delete(A)
    for serial in range(3, 40):
        rig.store.tick()
        rig.write(oid(serial), 0, b"", B)
        rig.steps.pop(0)()
    assert rig.stat(B).blocks == 10


def test_recovery_shares_the_blocks_of_a_base_that_the_node_lacks():
    rig = Rig()
    rig.apply(Patch(B, 0, 0, 5, 6, {3: Block(block(1), source=layer_of(A))}))
    assert rig.call("family", C) == [B]
    rig.apply(Patch(C, 0, 0, 7, 0, {3: Block(checksum=block_sum(block(1)), holder=B)}))
    assert rig.call("table", C).sources[3] == layer_of(A)
    assert (rig.used(), rig.read(C, 3)) == (1, block(1))


def test_a_copy_in_quarantine_keeps_what_it_inherits_and_can_return(rig):
    rig.write(B, 0, block(20), A)
    rig.apply(Move(B, 2, aside := quarantined(B, 1)))
    rig.delete(A)
    assert rig.used() == 10
    assert rig.call("list", store.OBJECTS, 9) == []
    assert [each.name for each in rig.call("list", store.QUARANTINE, 9)] == [aside]
    rig.apply(Move(aside, 2, B))
    assert rig.read(B, 0, 10) == block(20) + TEN[BLOCK_SIZE:]


def test_a_copy_in_quarantine_keeps_only_the_packs_that_it_uses(rig):
    sources = {0: PACK, 1: PACK + 1}
    packed = {n: Block(checksum=block_sum(block(n + 1)), source=p) for n, p in sources.items()}
    rebase(rig, A, packed)
    rig.write(A, 0, block(20))
    rig.write(kept := quarantined(A, 2), 0, 0, A)
    rig.apply(Move(A, rig.stat(A).version, aside := quarantined(A, 1)))
    assert rig.stat(kept).packs == rig.stat(aside).packs == (PACK + 1,)


def test_packed_blocks_take_no_room_and_are_verified_when_lent(rig):
    rig.write(B, 0, b"", A)
    packed = {n: Block(checksum=block_sum(block(n + 1)), source=PACK) for n in (0, 1)}
    rebase(rig, A, packed)
    assert rig.used() == 10
    rebase(rig, B, packed)
    assert (rig.used(), rig.stat(A).packs, rig.stat(A).changed) == (8, (PACK,), 1)
    assert rig.call("verify", A) == []
    with pytest.raises(PacksNeededError) as asked:
        rig.read(A, 0, 10)
    assert asked.value.needs == {PACK: [0, 1]}
    across = Write(B, BLOCK_SIZE - 1, b"xy", 2, 3)
    with pytest.raises(PacksNeededError) as asked:
        rig.apply(across)
    assert asked.value.needs == {PACK: [0, 1]}
    with rig.store.packed.lent([Fetched(PACK, {0: block(1), 1: block(2)})]):
        assert rig.read(A, 0, 10) == TEN
        rig.apply(across)
    assert rig.read(B, 0, 2) == block(1)[:-1] + b"xy" + block(2)[1:]
    with rig.store.packed.lent([Fetched(PACK, {0: block(9)})]), pytest.raises(PackLostError):
        rig.read(A, 0)
    rebase(rig, A, {0: Block(block(1)), 1: Block(block(2))})
    assert (rig.stat(A).packs, rig.read(A, 0, 10)) == ((), TEN)


@pytest.mark.parametrize(("number", "data"), [(0, block(1)), (99, block(0))], ids=["data", "hole"])
def test_a_withheld_block_is_inherited_and_can_be_accepted(rig, number, data):
    rebase(rig, A, {number: Block(checksum=withheld_sum(block_sum(data)), holder=A)})
    rig.write(B, 0, b"", A)
    assert rig.call("verify", A) == [number]
    rebase(rig, A, {number: Block(checksum=block_sum(data), holder=A)})
    assert rig.read(A, number) == data
    with pytest.raises(CorruptError):
        rig.read(B, number)
    with pytest.raises(CorruptError):
        rig.write(B, number, b"x")


def test_a_block_that_was_damaged_at_the_source_is_damaged_until_repaired(rig):
    rebase(rig, A, {20: Block(checksum=block_sum(block(5)))})
    assert rig.call("verify", A) == [20]
    rig.apply(Repair(A, 1, {20: block(5)}))
    assert rig.read(A, 20) == block(5)


def test_objects_are_listed_by_layer():
    rig = Rig(SMALL._replace(log=512, pool=2048, segment=4096, cache=64))
    names = [oid(serial, index) for serial in (1, 2) for index in range(250)]
    rig.apply(*[Write(name, 0, b"", 0, 1, NOTHING) for name in names])
    rig.apply(*[Delete(name, 1) for name in names[::5]])
    del names[::5]
    rig.disk.is_cold = True

    def listed(*arguments, **options):
        return [each.name for each in rig.call("list", *arguments, **options)]

    assert listed(range(B, oid(2, 1000)), 999) == names[200:]


def test_group_keys_are_not_written_but_go_with_their_objects(monkeypatch):
    rig, add_name = Rig(SMALL), Draft.add_name

    def as_in_64228979(draft, name):
        add_name(draft, name)
        draft.puts.update(dict.fromkeys(obsolete_keys(name), PRESENT))

    def with_group_key():
        rig.call("settle")
        rig.call("list", store.OBJECTS, 9)  # Loads the only leaf.
        return [name for name in (A, B) if rig.state.index.get(*obsolete_keys(name))]

    rig.write(B, 0, block(1), NOTHING)
    monkeypatch.setattr(Draft, "add_name", as_in_64228979)
    rig.write(A, 0, block(1), NOTHING)
    assert with_group_key() == [A]
    rig.delete(A)
    assert with_group_key() == []


def test_ticks_free_space_and_then_end(rig):
    rig.write(B, 0, block(20), A)
    rig.delete(A)
    for _ in range(60):
        is_busy = rig.store.tick()
        rig.rest()
    assert not is_busy
    rig.disk.calls.clear()
    for _ in range(60):
        rig.store.tick()
        rig.rest()
    assert not rig.disk.calls
    assert rig.store.usage().data == len(TEN)


def test_the_loop_never_waits_for_the_drive(rig):
    rig.used()
    rig.restart()
    rig.disk.is_cold = True
    rig.disk.calls.clear()
    rig.store.apply([Write(A, 1, b"x", 1, 2)], print)
    rig.store.read([(A, 0, 1)], print)
    rig.store.verify(A, print)
    rig.store.tick()
    assert set(rig.disk.calls) == {"pread_nowait"}


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_a_failed_write_or_sync_is_final(rig, call):
    rig.disk.faults[call] = errno.EIO
    with pytest.raises(DiskError):
        rig.call("flush")
    rig.disk.faults.clear()
    with pytest.raises(DiskError):
        rig.call("flush")
    with pytest.raises(DiskError):
        rig.read(A, 0)


def test_a_store_is_not_created_over_another(rig):
    with pytest.raises(UsageError):
        store.create(rig.disk, SMALL)


@pytest.mark.parametrize("change", [block(9), BLOCK_SIZE], ids=["overwritten", "freed"])
def test_a_slow_read_finds_its_block_as_it_was(rig, change):
    rig.used()
    rig.read(A, 0)
    rig.disk.is_cold, replies = True, []
    rig.store.read([(A, 0, BLOCK_SIZE)], replies.append)
    slow = rig.steps.pop()
    rig.write(A, 0, change)
    rig.store.settle(replies.append)
    rig.rest()
    slow()
    rig.rest()
    assert replies == [[block(1)], None]

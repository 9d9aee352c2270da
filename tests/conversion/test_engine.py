"""The engine on a directory that is being converted."""

import itertools
import json
import random
from pathlib import Path

import pytest
import trio
from store.helpers import Killed, commit, flush, open_store, put
from store.packs import BASE, DATA, HEIR, NEW, OTHER, PATH, P, Q, family, lent, noise, packed
from xxhash import xxh32_hexdigest

from conversion.rig import SIZES, make, twin
from conversion.serving import outcome, serving
from conversion.test_model import Dying
from e2e.soak import SOAK, slow
from fakes.faulty_disk import UNFILLED, FaultyDisk
from sheepfs.core.errors import CorruptError, NoSpaceError, RecoveringError, RetryableError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of, object_path
from storaged.conversion.inventory import NOTED, SUSPECT
from storaged.engine.objects import SegmentObjects
from storaged.engine.waiting import ask, when_ready
from storaged.old_format.headers import HEADER_SIZE, META_OFFSET
from storaged.segments.rows import NOTHING, Write
from storaged.store.disk import read_file, replace_file
from storaged.store.doubts import Doubts
from storaged.store.format import SUMS, UNKNOWN_SUM
from storaged.store.packed import UNKNOWN_PACK
from storaged.store.patch import PatchBuilder

HEIRS = DATA | {1: NEW}
HEIR_PATH = object_path(HEIR, 3, 0)
HARMS = {
    "nothing": lambda disk, _: None,
    "block": lambda disk, _: disk.rot(HEIR_PATH, BLOCK_SIZE),
    "header": lambda disk, _: disk.rot(HEIR_PATH, META_OFFSET + 30),
    "sources": lambda disk, _: disk.rot(HEIR_PATH, META_OFFSET + 600),
    "table": lambda disk, _: disk.rot(HEIR_PATH, META_OFFSET + HEADER_SIZE + 8),
    "emptied": lambda disk, _: replace_file(disk, HEIR_PATH, b""),
    "stale": lambda disk, former: replace_file(disk, HEIR_PATH, former),
    "lost log": lambda disk, _: disk.unlink("intent.log"),
    "lost base": lambda disk, _: disk.unlink(PATH),
}


def crashed(disk, harm="nothing", *, is_clean=False):
    """Leave a clean base, and an heir with a logged write and unflushed ones."""
    family(disk).close()
    former, store = read_file(disk, HEIR_PATH), open_store(disk)
    put(store, HEIR, BLOCK_SIZE, noise(6))
    flush(store)
    store.grow_log()
    put(store, HEIR, BLOCK_SIZE, NEW)
    assert commit(store, layer_of(HEIR))
    put(store, HEIR, 5 * BLOCK_SIZE, noise(8))
    store.close(clean=is_clean)
    HARMS[harm](disk, former)
    return disk


def with_suspect(disk):
    family(disk).close()
    put(store := open_store(disk), HEIR, BLOCK_SIZE, noise(7))
    store.close(clean=False)
    return disk


async def hidden(node):
    return await ask(node.store.segments.list, range(SUSPECT, NOTED + SUSPECT), 9)


async def pull(node, oid, source):
    builder = PatchBuilder(await node.engine.digests(oid))
    found = await source.engine.difference(oid, builder.digests)
    builder.add(found.encode())
    await node.engine.patch(oid, builder.patch(found.version, found.lineage), int)


async def answers(node, oid):
    """Return all that a resolution can learn of a copy, and what accepting it leaves."""
    store, engine = node.store, node.engine
    await outcome(engine.sums(oid))
    entry, ballot = store.get(oid), await engine.ballot(oid)
    told = {
        "entry": (entry.version, entry.lineage, entry.state),
        "loss": (store.directory.is_stale(oid), oid in store.directory.lost_flushes),
        "ballot": ballot and (*ballot[:3], bool(ballot.blocks)),
        "digests": await engine.digests(oid),
        "doubts": await engine.doubts(oid, b""),
        "vouched": [],
    }
    unknown = SUMS[1].pack(UNKNOWN_SUM) * 1024
    for ahead, found in itertools.product((0, 1), ((), (told["digests"],))):
        asked = Doubts(entry.version + ahead, 0, unknown, found)
        told["vouched"].append((await engine.vouch(oid, asked)).encode())
    await engine.accept_unverified(oid, 9, None, any(told["loss"]))
    told |= {"sums": await engine.sums(oid), "withheld": await engine.withheld(oid)}
    told |= {"after": store.get(oid).info()[1:4], "data": await engine.digests(oid)}
    return {key: brief(value) for key, value in told.items()}


def brief(value):
    """Return a value as JSON has it, with a digest in place of each long part."""
    if isinstance(value, dict | frozenset):
        value = sorted(value.items() if isinstance(value, dict) else value)
    if isinstance(value, tuple | list):
        parts = list(map(brief, value))
        return parts if len(parts) < 9 else brief(json.dumps(parts).encode())
    return xxh32_hexdigest(value) if isinstance(value, bytes | bytearray) else value


@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize(
    ("harm", "is_clean"),
    [*((harm, False) for harm in HARMS), *((h, True) for h in ("header", "table", "stale"))],
)
async def test_an_untrusted_copy_tells_what_its_file_would(harm, is_clean, restarts, monkeypatch):
    """`answers.json` is what the last engine that served object files said of these."""
    monkeypatch.setattr("store.helpers._versions", itertools.count(1))
    disk = crashed(FaultyDisk(), harm, is_clean=is_clean)
    recorded = json.loads(Path(__file__).with_name("answers.json").read_text())
    expected = recorded[f"{harm}, {'stop' if is_clean else 'crash'}"]
    for _ in range(restarts):
        async with serving(disk) as node:
            await node.finish()
            assert not disk.paths("objects")
    async with serving(disk) as node:
        assert await answers(node, HEIR) == expected
        await node.finish()
        assert not (await hidden(node))
        assert not (node.store.unready)
        assert not (node.store.status())


@pytest.mark.parametrize("harm", HARMS)
async def test_a_peer_replaces_an_untrusted_copy(harm):
    family(theirs := FaultyDisk()).close()
    async with serving(crashed(FaultyDisk(), harm)) as node, serving(theirs) as source:
        assert await outcome(node.engine.read(HEIR, 0, 1)) is RecoveringError
        await pull(node, HEIR, source)
        assert await node.content(HEIR) == HEIRS
        assert not (node.store.suspects)
        assert not (node.store.directory.lost_flushes)


async def test_an_accepted_base_excuses_its_heir_which_is_still_a_suspect():
    store = family(disk := FaultyDisk())
    store.close(clean=False)
    disk.replace_block(PATH, 0, noise(7))
    (store := open_store(disk)).accept_unverified(BASE, 5)
    store.close()
    async with serving(disk) as node:
        assert list(node.store.suspects) == [HEIR]
        assert not (await node.engine.doubts(HEIR, b"")).damaged


@slow
@pytest.mark.parametrize("seed", range(10 if SOAK else 1))
@pytest.mark.parametrize("action", ["accept", "create", "quarantine", "delete"])
async def test_a_power_cut_leaves_a_suspect_as_it_was_or_as_it_became(action, seed):
    start, found = with_suspect(Dying()), DATA | {1: noise(7)}
    start.fdatasync(start.open(HEIR_PATH))
    after = {"accept": found, "create": {0: NEW}}.get(action)

    async def act(store, engine, _):
        if action == "accept":
            await engine.accept_unverified(HEIR, 9, None, False)
        elif action == "create":
            await when_ready(store.write, Write(HEIR, 0, NEW, 0, 1, NOTHING))
        else:
            await when_ready(getattr(store, action), HEIR)
        await ask(store.segments.commit)

    for cut in itertools.count(0, 1 if SOAK or action == "accept" else 3):
        disk, is_done = twin(start), False
        disk.calls_left = cut
        try:
            async with serving(disk, sizes=SIZES._replace(append=1)) as node:
                await act(*node)
                is_done = True
                await node.finish()
        except* Killed:
            pass
        was_cut, disk.calls_left = disk.calls_left < 0, 1 << 40
        disk.power_cut(random.Random(f"{seed} {cut}"))
        async with serving(disk) as node:
            if node.store.suspects:
                assert not is_done, cut
                await act(*node)
            await node.finish()
            assert await node.content(BASE) == DATA
            assert (node.store.get(HEIR) and await node.content(HEIR)) == after, cut
            kept = await node.engine.put_aside()
            assert len(kept) == (action == "quarantine") == node.store.usage().quarantined
            for item in kept:
                read = await node.engine.kept_content(HEIR, item.name, True)
                assert dict(zip(read.differs, read.blocks, strict=True)) == found
                assert list((await node.engine.kept_content(HEIR, item.name, False)).damaged) == [1]
                await when_ready(node.store.remove_put_aside, item)
            await node.finish()
            assert not any((await hidden(node), disk.paths("objects"), node.store.unready)), cut
        if not was_cut:
            break
    assert cut > 30


async def test_lists_tables_and_usage_convert_nothing():
    old = family(disk := FaultyDisk())
    tables = [ask(HEIR) for ask in (old.sums, old.extents, old.layout, old.rebasing.places)]
    lists = old.list(3, 0), old.inventory(None), old.usage()[2:]
    old.close()
    async with serving(disk) as (store, engine, _):
        questions = engine.sums, engine.extents, engine.layout, engine.places
        assert [await ask(HEIR) for ask in questions] == tables
        inventory = await engine.inventory(None, -1, 9, True)
        assert (store.list(3, 0), inventory, store.usage()[2:]) == lists
        assert store.status() == {"conversion": {"files_left": 2, "problem": ""}}


@pytest.mark.parametrize("harm", [*(h for h in HARMS if h != "lost log"), "retired", "staged"])
async def test_files_answer_a_read_only_with_good_blocks(harm):
    disk = crashed(FaultyDisk(), harm if harm in HARMS else "nothing", is_clean=True)
    async with serving(disk) as (store, _, _):
        if harm not in HARMS:
            await when_ready(store.delete if harm == "retired" else store.ready, BASE)
        found = store.directory.old.verified(store.good_file(HEIR), 5, 3 * BLOCK_SIZE)
    expected = DATA[0][5:] + NEW + DATA[2] + bytes(5)
    assert found == (expected if harm in ("nothing", "retired") else None)


async def test_a_copy_converts_its_parent_and_the_end_leaves_a_plain_store():
    family(disk := FaultyDisk()).close()
    async with serving(disk) as node:
        prev = node.store.get(HEIR).version
        await when_ready(node.store.write, Write(OTHER, 0, NEW, prev, prev + 1, HEIR))
        assert [oid in node.store.unready for oid in (BASE, HEIR, OTHER)] == [True, False, False]
        await node.finish()
    async with serving(disk) as node:
        assert type(node.store) is SegmentObjects
        assert await node.content(OTHER) == HEIRS | {0: NEW}


@pytest.mark.parametrize("is_retired", [False, True])
async def test_a_new_copy_shares_the_blocks_of_a_file(is_retired):
    store = family(disk := FaultyDisk())
    builder = PatchBuilder(store.digests(OTHER))
    builder.add(store.difference(BASE, builder.digests).encode())
    patch = builder.patch(1, 0)._replace(origins=[layer_of(BASE)] * 1024)
    store.close()
    if is_retired:
        async with serving(disk) as node:
            await when_ready(node.store.delete, BASE)
        assert disk.exists(f"{PATH}.base")
    async with serving(disk) as node:
        await node.engine.patch(OTHER, patch, int)
        await node.finish()
        await ask(node.store.segments.settle)
        assert [await node.content(oid) for oid in (HEIR, OTHER)] == [HEIRS, DATA]
        assert node.store.usage().used_by_objects == (len(DATA) + 1) * BLOCK_SIZE


async def test_an_object_that_is_made_again_outlives_the_deletions_of_its_file():
    family(disk := FaultyDisk()).close()
    async with serving(disk) as node:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcome, node.engine.read(BASE, 0, 1))
            with trio.move_on_after(0):
                await when_ready(node.store.delete, BASE)
            assert not node.store.has(BASE)
            node.background.set()
            await when_ready(node.store.write, Write(BASE, 0, NEW, 0, 1, NOTHING))
        await node.finish()
        assert [await node.content(oid) for oid in (BASE, HEIR)] == [{0: NEW}, HEIRS]


@pytest.mark.parametrize("state", ["clean", "suspect", "quarantine", "lost header"])
async def test_packs_are_named_before_and_after(state):
    store = packed(disk := FaultyDisk())
    if state == "quarantine":
        store.quarantine(BASE)
    store.close(clean=state == "clean")
    if state == "lost header":
        disk.rot(PATH, META_OFFSET + 30)
    expected, lists = {UNKNOWN_PACK} if state == "lost header" else {P, Q}, set()
    for _ in range(2):
        async with serving(disk) as node:
            for _ in range(2):
                named = set(node.store.directory.catalog.packs_of_group(3, 0))
                kept = await node.engine.kept_packs(bool)
                assert (kept if state == "quarantine" else named) == expected
                lists.add(tuple(await node.engine.put_aside()))
                await node.finish()
    assert len(lists) == 1
    if state == "suspect":
        async with serving(disk) as node:
            with lent(node.store):
                await node.engine.accept_unverified(BASE, 9, None, False)
                assert await node.content(BASE) == DATA
            assert set(node.store.packs_of(BASE)) == expected


@pytest.mark.parametrize("is_clean", [True, False])
async def test_ended_runs_and_vanished_files_count_only_after_a_clean_stop(is_clean):
    store = family(disk := FaultyDisk())
    store.directory.run, version = 7, store.get(HEIR).version
    store.close()
    open_store(disk).close(clean=is_clean)
    disk.unlink(HEIR_PATH)
    async with serving(disk) as (store, _, _):
        found = store.directory.ended, store.directory.vanished
        assert found == (((7,), {HEIR: version}) if is_clean else ((), {}))
        assert not store.has(HEIR)
    async with serving(disk) as (store, _, _):
        assert not (store.directory.ended)
        assert not (store.directory.vanished)


async def test_a_drive_that_fills_up_serves_peers_deletes_and_goes_on_later(autojump_clock):
    store = family(disk := FaultyDisk())
    make(store, OTHER, {0: NEW})
    make(store, rotten := OTHER + 4, {0: NEW})
    store.close()
    before = twin(disk)
    async with serving(disk) as node:
        disk.fill(0)
        await when_ready(node.store.write, Write(OTHER + 1, 0, NEW * SIZES.pool, 0, 1, NOTHING))
        disk.fill(0)
        assert await outcome(node.engine.read(HEIR, 0, 1)) is RetryableError
        with pytest.raises(NoSpaceError):
            await when_ready(node.store.write, Write(HEIR, 0, NEW, 0, 1 << 50))
        await node.finish()
        assert node.store.status()["conversion"]["problem"]
        async with serving(twin(before)) as peer:
            await when_ready(peer.store.delete, HEIR)
            await pull(peer, HEIR, node)
            assert await peer.content(HEIR) == HEIRS
        assert (await node.engine.check(HEIR)).is_good
        assert await node.engine.digests(HEIR) == await node.engine.sums(HEIR)
        disk.rot(object_path(rotten, 3, 0), 0)
        assert await outcome(node.engine.difference(rotten, bytes(8192))) is CorruptError
        await when_ready(node.store.delete, OTHER)
        disk.capacity = UNFILLED
        with trio.fail_after(60):
            while node.store.status():
                await trio.sleep(1)
        assert await node.content(HEIR) == HEIRS

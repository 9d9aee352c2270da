"""A backup takes over what interrupted ones have sent, and prune spares that for a while."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from random import Random

import pytest

from sheepfs.admin.backup.targets import index, resuming, sending, writing
from sheepfs.admin.backup.targets.inventory import mark
from sheepfs.admin.backup.targets.pruning import prune
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.source import Source
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.verifying import verify
from sheepfs.admin.nodes.loss_assessment import Assessment, Damage
from sheepfs.admin.repair import losses
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import ObjectNotFoundError, SheepError, UnreachableError
from sheepfs.core.names import DIGEST
from sheepfs.volume.stored_image import Image
from unit.sheepfs.admin.backup.targets.in_memory import (
    BLOCK,
    ZEROS,
    Blocks,
    MemoryStore,
    back_up,
    restored,
)
from unit.sheepfs.admin.backup.targets.sites import VM, change, send, sites

DAY = 86400


class Line(MemoryStore):
    """Breaks after some packs, and lets nothing be rewritten."""

    left, packs, may_delete = -1, 0, True

    def put(self, name, data):
        assert name not in self.objects
        if not self.left and ("/pack-" in name or name.endswith(".point")):
            raise UnreachableError("the line is down")
        if "/pack-" in name:
            self.left, self.packs = self.left - 1, self.packs + 1
        super().put(name, data)

    def delete(self, names):
        if not self.may_delete:
            raise DeniedError("only adding")
        super().delete(names)

    def named(self, part):
        return sorted(name for name in self.objects if part in name)

    def wait(self, days):
        self.modified = {name: at - days * DAY for name, at in self.modified.items()}


@pytest.fixture
def repository(monkeypatch) -> Repository:
    """Its packs have ten blocks, and go one at a time."""
    monkeypatch.setattr(index, "PIECE_BLOCKS", 10)
    for name in ("PACK_BYTES", "_RECEIPT_BLOCKS", "_UPLOADS_IN_FLIGHT"):
        monkeypatch.setattr(writing, name, 1)
    return Repository(Line(), Key.generate())


def disk(seed: int = 0) -> Blocks:
    random = Random(seed)
    return Blocks(60 * BLOCK, {n: random.randbytes(BLOCK) for n in range(60)})


async def interrupt(repository, packs: int, image: Blocks, base=None) -> None:
    repository.store.left = packs
    with pytest.raises(UnreachableError):
        await back_up(repository, image, base)
    repository.store.left = -1


async def finish(repository, image: Blocks, base=None, **facts) -> int:
    """Return how many packs that took."""
    before = repository.store.packs
    point, _ = await back_up(repository, image, base, **facts)
    assert await restored(repository, point) == image.blocks
    return repository.store.packs - before


@pytest.mark.parametrize("may_delete", [True, False])
async def test_each_pack_is_sent_once_and_only_for_one_full_backup(repository, may_delete) -> None:
    line = repository.store
    line.may_delete = may_delete
    for packs in (2, 0, 1, 2):
        await interrupt(repository, packs, disk())
    assert await finish(repository, disk(), vdi=3) == 6
    assert [await finish(repository, disk()) for _ in "12"] == [1, 6]
    line.may_delete = True
    await prune(repository, Keep(), abandoned_after_s=-60)
    assert (len(line.named(".start")), line.named("/sent-")) == (3, [])
    assert not (await verify(repository)).damaged


async def test_packs_that_span_pages_are_taken_over(repository, monkeypatch) -> None:
    monkeypatch.setattr(writing, "PACK_BYTES", 2 * BLOCK)
    image = Blocks(9 << 30, {n << 18: disk().blocks[n] for n in (0, 2, 3, 5, 8)})
    await interrupt(repository, 2, image)
    assert await finish(repository, image.changed({0: ZEROS})) == 1


@pytest.mark.parametrize("seed", range(8))
async def test_the_disk_may_change_in_any_way_between_attempts(repository, seed) -> None:
    random, states = Random(seed), [disk(0), disk(1), disk(2), Blocks(0)]
    old, image = await back_up(repository, states[0]), states[1]
    base = old if seed % 2 else None
    for _ in range(4):
        await interrupt(repository, random.randrange(1, 3), image, base)
        changes = {n: random.choice(states).blocks.get(n, ZEROS) for n in range(60)}
        image = image.resized(random.randrange(50 * BLOCK, 60 * BLOCK))
        image = image.changed(dict(random.sample(sorted(changes.items()), 35)))
    point, _ = await back_up(repository, image, base)
    await prune(repository, Keep(), abandoned_after_s=-60)
    assert await restored(repository, point) == image.blocks
    assert await restored(repository, point, old) == image.blocks


async def test_an_increment_leaves_an_interrupted_full_backup_alone(repository) -> None:
    base = await back_up(repository, disk(1))
    await interrupt(repository, 4, disk())
    assert [await finish(repository, disk(), on) for on in (base, None)] == [6, 2]


async def test_what_is_damaged_is_sent_again(repository) -> None:
    await interrupt(repository, 6, disk())
    line = repository.store
    packs, receipts = line.named("/pack-"), line.named("/sent-")
    del line.objects[packs[0]]
    line.objects[packs[1]] = line.objects[packs[1]][:-1]
    await mark(repository, [packs[2]])
    line.objects[receipts[3]] = b"rotten"
    line.objects[receipts[4]] = repository.key.seal(receipts[4], b"\1nonsense")
    assert await finish(repository, disk()) == 5


async def test_a_pack_that_goes_after_it_was_taken_over_leaves_no_point(repository) -> None:
    class Late(Blocks):
        async def read(self, offset, length):
            repository.store.delete(packs)
            return await super().read(offset, length)

    await interrupt(repository, 2, disk())
    packs = repository.store.named("/pack-")
    with pytest.raises(DamagedError, match="run it again"):
        await back_up(repository, Late(60 * BLOCK, disk().blocks))
    assert await finish(repository, disk()) == 2


async def test_prune_spares_old_packs_that_a_running_backup_has_taken_over(repository) -> None:
    class Slow(Blocks):
        async def read(self, offset, length):
            await prune(repository, Keep())
            return await super().read(offset, length)

    await interrupt(repository, 5, disk())
    repository.store.wait(30)
    assert await finish(repository, Slow(60 * BLOCK, disk().blocks)) == 1


async def test_prune_spares_all_attempts_while_they_advance(repository) -> None:
    for _ in range(5):
        await interrupt(repository, 1, disk())
        await prune(repository, Keep())
        repository.store.wait(6)
        await prune(repository, Keep(), patient=True)
    assert await finish(repository, disk()) == 1


@pytest.mark.parametrize("is_retried", [False, True])
async def test_an_upload_that_does_not_advance_is_deleted(repository, is_retried) -> None:
    await interrupt(repository, 3, disk())
    for _ in range(3):
        repository.store.wait(4)
        if is_retried:
            await interrupt(repository, 0, disk())
        await prune(repository, Keep(), patient=True)
    assert not repository.store.named("/pack-" if is_retried else "")


async def test_a_backup_that_never_ends_takes_bounded_space(repository) -> None:
    packs = []
    for seed in range(10):
        repository.store.wait(2)
        await interrupt(repository, 6, disk(seed))
        await prune(repository, Keep())
        packs.append(len(repository.store.named("/pack-")))
    assert packs[-1] == packs[-4]


async def test_a_new_snapshot_reads_only_what_was_not_sent_or_has_changed(repository) -> None:
    async with sites() as (site, _):
        await site.resize(VM, 2 << 30)
        await site.write(VM, (1 << 30) + (37 << 20), b"x" * 20 * BLOCK)
        repository.store.left = 11
        with pytest.raises(UnreachableError):
            await sending.run(site.client, repository, VM)
        repository.store.left = -1
        await site.write(VM, 5 * BLOCK, b"new")
        assert (await sending.run(site.client, repository, VM)).data == 11 * BLOCK
        assert not (await verify(repository)).damaged


async def test_a_lost_object_beside_the_changes_stops_no_later_attempt(repository, monkeypatch):
    async def lose_the_first(image, number, table=Image.table):
        if not number:
            raise ObjectNotFoundError("lost")
        return await table(image, number)

    async with sites() as (site, _):
        await site.resize(VM, 8 << 20)
        await sending.run(site.client, repository, VM)
        await site.write(VM, 4 << 20, b"x" * 20 * BLOCK)
        monkeypatch.setattr(Image, "table", lose_the_first)
        repository.store.left = 1
        with pytest.raises(UnreachableError):
            await sending.run(site.client, repository, VM)
        repository.store.left = -1
        await sending.run(site.client, repository, VM)
        assert not (await verify(repository)).damaged


async def test_a_point_without_a_digest_is_not_taken_for_its_snapshot() -> None:
    repository = Repository(MemoryStore(), Key.generate())
    async with sites() as (site, _):
        a, b = [await send(site, repository, tag) for tag in "ab"]
        await repository.commit(replace(b, pages=a.pages, digests=None))
        done = await sending.back_up(site.client, repository, b.snapshot)
        blocks = await restored(repository, done.point)
        assert b"".join(blocks.values()) == await site.contents(VM)
        assert not (await sending.back_up(site.client, repository, b.snapshot)).is_new


@pytest.mark.parametrize("hit", ["start", "a"])
@pytest.mark.parametrize("when", [(Source, "read"), (Access, "annotate")])
async def test_a_backup_during_an_accepted_loss_notes_no_digest(repository, monkeypatch, hit, when):
    async def after_a_loss(*arguments):
        lost = Assessment(damage={"x": Damage(old=1)}, names={"x": f"vm@{hit}.raw"})
        await losses._forget_digests(site.client, lost)
        return await step(*arguments)

    async with sites() as (site, _):
        await sending.back_up(site.client, repository, "vm@start.raw")
        snapshot, step = await change(site, "a"), getattr(*when)
        monkeypatch.setattr(*when, after_a_loss)
        with pytest.raises(SheepError, match="loss") if Source in when else nullcontext():
            await sending.back_up(site.client, repository, snapshot)
        assert DIGEST not in (await site.find(VM, "a")).attributes


def test_golden_receipt() -> None:
    sent = resuming.Sent(65, index.Piece("00000001-0a0b0c0d", 7, 2, 3, 4, 1), [(4, 5)], b"checksum")
    assert resuming.receipt([sent]) == (
        "data/00000001-0a0b0c0d/sent-7-2-2",
        bytes.fromhex("01 4100000000000000 02000000 03000000 0100 0400 0500") + b"checksum",
    )

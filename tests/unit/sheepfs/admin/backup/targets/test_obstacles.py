"""A restore never takes an older backup in silence."""

from dataclasses import replace

import pytest

from e2e.soak import in_soak
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.targets import choosing, pruning, sides
from sheepfs.admin.backup.targets.points import Point, Recovery
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.targets.writing import write_point
from sheepfs.admin.backup.vms import saved
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ConflictError, SheepError
from sheepfs.core.metadata_export import beyond
from sheepfs.core.timeline import MEMBER, Numbers, Origin, Timeline
from sheepfs.metadata.vm_sets import VmSet
from sheepfs.runtime.feedback import SHOW_NOTE
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks
from unit.sheepfs.admin.backup.targets.test_sets import DAY, brief, store
from unit.sheepfs.admin.backup.targets.test_sets import target as target
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, make, run, two_sites

NIGHT_1 = f"{1e9 + DAY:.0f}"
RECOVERED = (Recovery("t", 10, 1000, 1e9 + 2.5 * DAY, True),)


async def manifest_of(repository, text):
    (point,) = [each for each in await repository.points() if each.name + each.tag == text]
    return point, repository.manifest_name(point.id, point.identity)


async def restored_vm(repository, text="db", at=None):
    try:
        return (await saved.choose(repository, text, at))[1].tag
    except (DamagedError, ConflictError):
        return ""


async def test_a_point_that_cannot_be_read_stops_only_its_vm(target):
    for history, vm, damaged, wanted, refused in [
        ("abs+c abs+c", "db", "a2", "c2", ["VM db"]),
        ("sab+c sab+c", "db", "s2", "c2", ["VM db"]),
        ("a+c ab+c", "db", "b2", "c2", ["VM db"]),
        ("ab+c ab+c", "db", "c2", "a2 b2", ["VM db'"]),
        ("ab ab ab", "db", "a2", "a3 b3", []),
        ("ab ab", "", "a2", "b2", ["a"]),
    ]:
        target.objects.clear()
        _, name = await manifest_of(await store(target, history, vm), damaged)
        target.objects[name] = target.objects[name][:-1]
        choice = await choosing.read(target.open())
        assert (brief(choice.points()), list(choice.refusals())) == (wanted, refused), history
        assert not (await choosing.read(target.open(), NIGHT_1)).refusals()
        if vm:
            assert bool(await restored_vm(target.open())) == ("VM db" not in refused), history
            assert await restored_vm(target.open(), at=NIGHT_1) == "1"
            first = (await saved.list_all(target.open()))[0].backups[0]
            assert await restored_vm(target.open(), first.id) == "1"


async def test_a_point_of_nobody_stops_all_until_the_next_backup(target):
    await store(target, "a+b")
    for backup in "00000003-00000000", "99999999-00000000":
        for ending in "start", f"{0:016}.point":
            target.put(f"backups/{backup}.{ending}", b"?")
        chosen, refused = await choosing.choose_named(target.open(), ["a", "b", "b@1"])
        assert (brief(chosen), list(refused)) == ("b1", ["a", "b"])
        assert "cannot be told" in str(refused["a"])
        await store(target, "a+b")
        assert not (await choosing.read(target.open())).refusals()


async def test_a_set_of_a_newer_format_is_not_passed_over(target, monkeypatch):
    await store(target, "a")
    monkeypatch.setattr(VmSet, "encode", lambda _: '{"format": 2}')
    assert not await restored_vm(await store(target, "a"))


async def test_a_template_disturbs_no_choice_and_gaps_are_told(target):
    repository, notes = target.open(), []
    clone = VmSet((2,), "db", left_out=(3, 4), shared=(3,), gaps=("vdb is local",))
    # The template's point has the lower id, and goes on when the VM has no more backups.
    for night, vdi in (1, 3), (1, 2), (2, 3), (2, 2), (3, 3):
        vm_set = replace(clone, names=((4, "logs"),)) if vdi == 2 else VmSet((3,), shared=(3,))
        number = night * 10 + vdi
        draft = Point(
            (await repository.listing()).next_id(), "ab"[vdi - 2], str(night), 1e9 + night * DAY,
            BLOCK, 1, "c", vdi, number, f"c/{vdi}/{number}",
            vm_set=replace(vm_set, id=str(number), run=str(night)),
        )  # fmt: skip
        await write_point(repository, draft, Blocks(BLOCK), None)
    target.put(repository.manifest_name(draft.id, draft.identity), b"?")
    assert (await restored_vm(repository), await restored_vm(repository, at=NIGHT_1)) == ("2", "1")
    SHOW_NOTE.set(notes.append)
    await choosing.choose_all(repository)
    for gap in "vdb is local", "logs has no backup in this target":
        assert f"warning: VM db: {gap}" in notes


async def back_up_sides(target, history):
    """Each letter is a night: `o` before the split, `r` on the side that ran on, else `t`."""
    target.objects.clear()
    repository = target.open()
    for night, letter in enumerate(history, 1):
        snapshot = {"o": 0, "r": 10, "t": 1000}[letter] + night
        draft = Point(
            (await repository.listing()).next_id(), "a", str(night), 1e9 + night * DAY, BLOCK, 1,
            "c", 2, snapshot, f"c/2/{snapshot}", vm_set=VmSet((2,), "db"),
            side=RECOVERED if letter == "t" else (),
        )  # fmt: skip
        await write_point(repository, draft, Blocks(BLOCK), None)


async def test_no_point_of_a_side_that_was_given_up_is_chosen(target):
    for history, kept, wanted in [
        ("ort", (), ""),
        ("ot", (), ""),
        ("ortr", (), "4"),
        ("otr", RECOVERED, ""),
        ("otrt", RECOVERED, "4"),
        ("ot", None, "2"),
        ("ort", None, ""),
        ("ortr", None, "4"),
        ("ortrt", None, ""),
        ("ortt", None, "4"),
    ]:
        await back_up_sides(target, history)
        repository = target.open()
        repository.kept_sides = {} if kept is None else {"c": kept}
        chosen, _ = await choosing.choose_named(repository, ["a"])
        everything = (await choosing.read(repository)).points()
        tags = brief(chosen)[1:], brief(everything)[1:], await restored_vm(repository)
        assert tags == (wanted,) * 3, (history, kept)
        assert await restored_vm(repository, at=NIGHT_1) == "1"


async def test_one_side_displaces_no_point_of_another(target):
    for history, kept, wanted in [
        ("orrttt", RECOVERED, "a3 a6"),
        ("oottt", (), "a2 a5"),
        ("oottt", RECOVERED, "a5"),
        ("ot" + "r" * 32, (), "a34"),
    ]:
        await back_up_sides(target, history)
        repository = target.open()
        repository.kept_sides = {"c": kept}
        await pruning.prune(repository, Keep(last=1))
        assert brief(await repository.points()) == wanted, history


def test_a_side_knows_which_snapshots_its_recovery_had():
    empty = ClusterMap(epoch=1, cluster="c")
    for last in 0, 7, 100_000, 3_000_000:
        own = Timeline("t", 1, beyond(Numbers(vdi=last), empty), Origin(MEMBER))
        assert sides.side_of(replace(empty, chain=(own,)))[0].known == last


@in_soak
@pytest.mark.parametrize("is_missing", [False, True])
async def test_a_standby_applies_nothing_older_than_a_lost_point(is_missing):
    async with two_sites(keep=3) as (first, second, target):
        await make(first, "a", b"0")
        await make(first, "b", b"0")
        for night in b"1", b"2":
            await first.write("a", 0, night)
            await first.write("b", 0, night)
            await run(first, "out")
        last = [point for point in await target.open().points() if point.name == "a"][-1]
        name = target.open().manifest_name(last.id, last.identity)
        target.delete([name]) if is_missing else target.put(name, b"?")
        assert list((await running.run_now(second.client, "dr")).errors) == ["a"]
        assert await disks_of(second) == {"b": b"2"}
        assert last.id in (await manage.promote(second.client, "dr")).behind["a"]
        _, refused = await choosing.choose_named(target.open(), ["a"])
        assert isinstance(refused["a"], SheepError)
        await running.run_now(first.client, "out")
        assert not (await choosing.read(target.open())).refusals()


@in_soak
async def test_a_standby_leaves_a_given_up_side_for_the_kept_one(monkeypatch):
    async with two_sites(keep=9) as (first, second, _):
        await make(first, "a", b"0")
        await run(first, "out")
        with monkeypatch.context() as patch:
            patch.setattr(sides, "side_of", lambda _: (Recovery("t", 3, 3, 0.0, True),))
            await first.write("a", 0, b"t")
            await run(first, "out")
        await run(second, "dr")
        await first.write("a", 0, b"r")
        await run(first, "out")
        await run(second, "dr")
        assert await disks_of(second) == {"a": b"r"}

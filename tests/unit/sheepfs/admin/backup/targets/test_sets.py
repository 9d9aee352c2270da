"""Which points a restore, a prune and a standby take for a whole VM."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from console.several_disks import change_several
from e2e.soak import in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import grouping, manage, offsite, running, taking
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.targets import (
    choosing,
    pruning,
    restoring,
    sending,
    target_clock,
    targets,
)
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.writing import write_point
from sheepfs.admin.backup.vms import listing, saved
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor import local_vms
from sheepfs.admin.hypervisor.local_vms import DOMAIN, Sighting, Survey
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.vm_sets import VM_SET, VmSet
from unit.sheepfs.admin.backup.schedules.scheduling import add, keys_of_problems, tags
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, restored
from unit.sheepfs.admin.backup.targets.two_sites import (
    disks_of,
    make,
    run,
    target_in_memory,
    two_sites,
)

DAY = 86400
A, B, C = "images/100/a.raw", "images/100/b.raw", "images/100/c.raw"


@pytest.fixture
def target():
    with target_in_memory() as target:
        yield target


async def store(target, history, vm="db", folder="", **facts):
    """Store nights like `aB`: disks a and b were snapshotted together, but only a has arrived.

    A night that begins with `-` records no set, and `+` separates the sets of one night.
    The disk s is the state disk.
    """
    repository = target.open()
    for night, sets in enumerate(history.split(), 1):
        for number, disks in enumerate(sets.split("+")):
            name = vm and vm + "'" * number
            vm_set = None if "-" in disks else VmSet(tuple(map(ord, disks.lower())), name)
            if "s" in disks.lower():
                vm_set = replace(vm_set, state=ord("s"))
            for disk in filter(str.islower, disks):
                backup = (await repository.listing()).next_id()
                snapshot = int(backup[:8])
                draft = Point(
                    backup, folder + disk, str(night), 1e9 + night * DAY, BLOCK, 1, "c", ord(disk),
                    snapshot, f"c/{ord(disk)}/{snapshot}", vm_set=vm_set,
                )  # fmt: skip
                image = Blocks(BLOCK, {0: b"x" * BLOCK})
                await write_point(repository, replace(draft, **facts), image, None)
    return repository


def brief(points):
    return " ".join(sorted(point.name[-1] + point.tag for point in points))


def test_the_format_of_a_set_stays_readable():
    text = '{"format":1,"disks":[2,3],"vm":"db","uuid":"u","host":"h","state":3,"left_out":[4],'
    wanted = VmSet((2, 3), "db", "u", "h", 3, (4,), "ab")
    assert wanted.encode() == text + '"id":"ab"}'
    assert VmSet.decode(text + '"id":"ab","later":1}') == wanted
    for invalid in "[]", text, text + '"id":1}', '{"format":1,"id":"a","disks":[[]]}':
        assert VmSet.decode(invalid) is None


@pytest.mark.parametrize(
    ("history", "vm", "wanted", "is_mixed"),
    [
        ("ab aB Ab aB", "db", "a1 b1", False),
        ("ab+cd aB+cd", "db", "a1 b1 c2 d2", False),
        ("ab aBc", "db", "a1 b1", False),
        ("ab aB bC", "db", "a1 b1", False),
        ("ab aB b", "db", "a2 b3", False),
        ("ab -a", "db", "a1 b1", False),
        ("ab -a -b", "db", "a2 b3", False),
        ("ab -ab aB", "db", "a2 b2", False),
        ("-ab aB", "db", "a1 b1", False),
        ("abs abS abS", "db", "a3 b3 s1", False),
        ("abs abS aBs", "db", "a2 b2 s1", False),
        ("abS", "db", "a1 b1", False),
        ("ab aB", "", "a1 b1", False),
        ("ab -a", "", "a2 b1", True),
        ("ABcd ab+cD", "", "a2 b2 c1 d1", False),
    ],
)
async def test_a_restore_takes_the_newest_complete_set(target, history, vm, wanted, is_mixed):
    repository = await store(target, history, vm, schedule="" if vm else "nightly")
    for _ in range(2):
        choice = await choosing.read(repository)
        assert (brief(choice.points()), choice.broken) == (wanted, {})
        assert any(choice.sets.mixtures(choice.points())) == is_mixed
        await pruning.prune(repository, Keep(last=1))


async def test_a_time_chooses_among_complete_sets_unless_mixing_is_wanted(target):
    repository = await store(target, "ab aB ab")
    at = time.strftime("%Y-%m-%d %H:%M", time.localtime(1e9 + 2 * DAY))
    assert brief((await choosing.read(repository, at)).points()) == "a1 b1"
    assert brief((await choosing.read(repository, at, mixed=True)).points()) == "a2 b1"


async def test_a_vm_without_a_complete_set_is_reported(target):
    choice = await choosing.read(await store(target, "aB+c Ab+c"))
    assert (brief(choice.points()), list(choice.broken)) == ("a1 b2 c2", ["db"])


@pytest.mark.parametrize(("first", "vm"), [("ab", "db"), ("-ab", "db"), ("ab", "")])
async def test_an_incomplete_first_backup_after_a_failover_is_passed_over(target, first, vm):
    await store(target, first, vm)
    repository = await store(target, "aB", vm, cluster="other", continues="c/97", tag="9")
    assert brief(await choosing.choose_all(repository)) == "a1 b1"


@pytest.mark.parametrize(("folder", "wanted"), [("images/100/", "a1 b1"), ("", "a3 b1")])
async def test_sets_of_earlier_releases_are_inferred_or_warned_of(target, folder, wanted):
    repository = await store(target, "-ab -a -a", folder=folder, schedule="nightly")
    await pruning.prune(repository, Keep(last=1))
    choice = await choosing.read(repository)
    assert brief(choice.points()) == wanted
    assert any(choice.sets.mixtures(choice.points())) == (not folder)


async def test_an_old_inferred_set_is_restored_with_its_age_and_a_way_out(target):
    repository = await store(target, "-ab -a -a -a", folder="images/100/", schedule="nightly")
    (warning,) = (await choosing.read(repository)).warnings
    assert "3 d before its newest backup. Its disks were guessed" in warning
    assert (await saved.list_all(repository))[0].setback == warning


@pytest.mark.parametrize(("vm", "wanted"), [("db", "a1 b1 c1"), ("", "a2 b2 c1")])
async def test_a_manual_backup_that_finds_no_vm_never_mixes_one_silently(target, vm, wanted):
    await store(target, "abc", vm, schedule="nightly")
    choice = await choosing.read(await store(target, "ab", "", tag="2", created=2e9))
    assert brief(choice.points()) == wanted
    assert choice.passed_over if vm else any(choice.sets.mixtures(choice.points()))


async def test_retention_counts_complete_sets_for_each_vm(target):
    repository = await store(target, "ab+c ab+c ab+c aB+c aB+c aB+c aB+c")
    slow = next(point for point in await repository.points() if str(point) == "a@4")
    await pruning.prune(repository, Keep(last=2), arriving={slow.vm_set.id})
    assert brief(await repository.points()) == "a2 a3 a4 a6 a7 b2 b3 c6 c7"


@pytest.mark.parametrize(
    ("history", "wanted"), [("as bs bs", "a1 b3 s1 s3"), ("bs aS bs", "a2 b3 s1 s3")]
)
async def test_a_disks_last_point_keeps_the_state_that_goes_with_it(target, history, wanted):
    repository = await store(target, history)
    await pruning.prune(repository, Keep(last=1))
    assert brief(await repository.points()) == wanted


async def test_a_damaged_disk_keeps_the_older_sets_of_its_vm_alone(target):
    repository = await store(target, "ab+c ab+c")
    damaged = next(point for point in await repository.points() if str(point) == "b@2")
    del target.objects[f"data/{damaged.id}/pack-0"]
    with pytest.raises(DamagedError):
        await pruning.prune(repository, Keep(last=1))
    assert brief(await repository.points()) == "a1 a2 b1 b2 c2"


async def test_a_pruner_that_cannot_write_counts_ages_up_to_the_newest_object(target, monkeypatch):
    def refuse(name, data):
        raise DeniedError("no PutObject")

    repository, ahead = await store(target, "a a"), time.time() + 40 * DAY
    monkeypatch.setattr(target, "put", refuse)
    monkeypatch.setattr(time, "time", lambda: ahead)
    assert await target_clock.confirmed_time(repository, await repository.listing()) < ahead - DAY
    assert not (await pruning.prune(repository, Keep(), within_s=30 * DAY)).forgotten


async def night(site, data):
    for name in A, B:
        await (site.write(name, 0, data) if name in site.names else make(site, name, data))
    await run(site, "out")


async def fetch_all_but(site, monkeypatch, lost):
    update = restoring.update

    async def failing(client, repository, point, **options):
        if point.name == lost:
            raise UnreachableError("the target is down")
        return await update(client, repository, point, **options)

    with monkeypatch.context() as patch:
        patch.setattr(restoring, "update", failing)
        assert (await running.run_now(site.client, "dr")).errors.keys() == {lost}


async def test_a_promotion_without_the_target_goes_back_to_the_last_whole_set(monkeypatch):
    async with two_sites() as (first, second, target):
        for data in b"1", b"2":
            await night(first, data * BLOCK)
            await run(second, "dr")
        assert len(await tags(second.client, A)) == 1
        for data in b"3", b"4":
            await night(first, data * BLOCK)
            await fetch_all_but(second, monkeypatch, B)
        assert len(await tags(second.client, A)) == 2
        target.requests_left = 0
        for _ in range(2):
            done = await manage.promote(second.client, "dr")
            assert (done.behind, done.errors, len(set(done.disks.values()))) == ({}, {}, 1)
            assert await disks_of(second) == {A: b"2" * BLOCK, B: b"2" * BLOCK}


@pytest.mark.parametrize(
    ("new", "lost"),
    [(B, A), *(pytest.param(*each, marks=in_soak) for each in [(B, B), (C, A), (C, C)])],
)
async def test_a_standby_keeps_a_replaced_disk_until_the_new_set_is_there(monkeypatch, new, lost):
    async with two_sites() as (first, second, target):
        await night(first, b"1" * BLOCK)
        await run(second, "dr")
        await vdis.delete(first.client, B, with_snapshots=True)
        await make(first, new, b"2" * BLOCK)
        await first.write(A, 0, b"2" * BLOCK)
        await run(first, "out")
        for _ in range(2):
            await fetch_all_but(second, monkeypatch, lost)
        target.requests_left = 0
        for _ in range(2):
            done, disks = await manage.promote(second.client, "dr"), await disks_of(second)
            assert (done.behind, done.errors, done.disks.keys()) == ({}, {}, disks.keys())
            assert disks[A] == disks[B] == b"1" * BLOCK
        target.requests_left = float("inf")
        await manage.resume(second.client, "dr")
        await run(second, "dr")
        assert await disks_of(second) == await disks_of(first)


@in_soak
@pytest.mark.parametrize("is_folder_new", [True, False])
async def test_a_standby_gives_back_a_name_that_was_in_a_folders_way(monkeypatch, is_folder_new):
    one, inside = ["x.raw"], ["x.raw/b.raw", "x.raw/c.raw"]
    old, new = (one, inside) if is_folder_new else (inside, one)

    async def survey(_, disks, only=None):
        return Survey([Sighting(DOMAIN, "db", written=[disk.id for disk in disks])])

    monkeypatch.setattr(local_vms, "survey", survey)
    async with two_sites() as (first, second, target):
        for name in "a.raw", *old:
            await make(first, name, b"1" * BLOCK)
        await run(first, "out")
        await run(second, "dr")
        for name in old:
            await vdis.delete(first.client, name, keep_s=0, with_snapshots=True)
        if not is_folder_new:
            await first.client.catalog.entries.delete("x.raw")
        for name in new:
            await make(first, name, b"2" * BLOCK)
        await run(first, "out")
        await fetch_all_but(second, monkeypatch, "a.raw")
        target.requests_left = 0
        for _ in range(2):
            done, disks = await manage.promote(second.client, "dr"), await disks_of(second)
            assert (done.behind, done.errors) == ({}, {})
            assert {disks[name] for name in old} == {b"1" * BLOCK}
        target.requests_left = float("inf")
        await manage.resume(second.client, "dr")
        await run(second, "dr")
        assert await disks_of(second) == await disks_of(first)


async def test_a_promotion_names_a_vm_that_never_arrived_whole(monkeypatch):
    async with two_sites() as (first, second, target):
        await night(first, b"1" * BLOCK)
        await fetch_all_but(second, monkeypatch, B)
        target.requests_left = 0
        assert "VM 100" in (await manage.promote(second.client, "dr")).behind[A]


async def test_a_promotion_names_a_newer_point_that_it_passes_over():
    async with two_sites() as (first, second, target):
        await night(first, b"1" * BLOCK)
        await first.write(A, 0, b"2")
        alone = await sending.run(first.client, target.open(), A)
        assert alone.point.id in (await manage.promote(second.client, "dr")).behind[A]
        assert await disks_of(second) == {A: b"1" * BLOCK, B: b"1" * BLOCK}


async def test_a_run_skips_a_vm_of_which_an_earlier_run_still_sends_a_disk():
    async with two_sites() as (site, _, target):
        await night(site, b"1" * BLOCK)
        disks, outcome = await vdis.list_all(site.client), Outcome()
        marks = {VM_SET: VmSet(tuple(disk.id for disk in disks), "100").encode()}
        await site.snapshot(A, "later", marks)
        taken = [await snapshots.get(site.client, f"{A}@later")]
        schedule = (await manage.get(site.client, "out")).schedule
        with outcome.reserve(disks[1].id):
            await offsite.back_up(site.client, "out", schedule, taken, outcome)
        assert (outcome.has_skipped, len(await target.open().points())) == (True, 2)


async def test_backups_outlive_their_snapshots_and_are_still_pruned():
    async with two_sites() as (site, _, target):
        await add(site.client, every_s=DAY, backup="nas", keep=Keep(last=3), keep_snapshots=1)
        await make(site, A, b"1" * BLOCK)
        for _ in range(5):
            await run(site, "s")
        assert (len(await tags(site.client, A)), len(await target.open().points())) == (1, 3)


async def test_a_vm_with_too_many_disks_is_reported_and_keeps_every_disk(monkeypatch):
    for module in taking, grouping:
        monkeypatch.setattr(module, "MAX_GROUP", 2)
    async with two_sites() as (site, _, target):
        await night(site, b"1" * BLOCK)
        await make(site, C, b"2" * BLOCK)
        await night(site, b"2" * BLOCK)
        assert "schedule:out:too-many-disks" in await keys_of_problems(site.client)
        assert "it has 3 disks" in (await listing.list_all(site.client))[0].uncovered[0]
        repository = target.open()
        assert "VM 100 goes back" in (await choosing.read(repository)).warnings[0]
        newest = (await choosing.read(repository, mixed=True)).points()
        assert [await restored(repository, point) for point in newest] == [{0: b"2" * BLOCK}] * 3


@in_soak
async def test_the_console_backs_up_ticked_disks_as_a_set(tmp_path):
    async with one_node() as site:
        client = site.client
        await targets.add(client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        for name in A, B:
            await make(site, name, b"1" * BLOCK)
        ticked = {f"disk{disk.id}": str(disk.id) for disk in await vdis.list_all(client)}
        desk = SimpleNamespace(client=client, session=client.session)
        job = await change_several(desk, "alice", {"what": "backup/nas", **ticked})
        await job.do(lambda *_: None)
        async with targets.opened(client, "nas") as repository:
            assert list((await saved.list_all(repository))[0].backups[0].disks) == [A, B]

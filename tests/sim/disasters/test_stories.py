"""Scripted disasters. Each ends as a seed does: the administrator settles all, and I19 holds."""

from random import Random
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.recovery import admission
from sim.disasters import product
from sim.disasters.drill import at_work
from sim.disasters.ledger import holdings_of
from sim.disasters.seeds import VOTE_S, make_site
from sim.scenario import Size, run

pytestmark = slow


def problem_of(story, copies, bug=""):
    """Run a story on three hosts, which have the disk 1 with so many copies."""

    async def scenario(site, size, outcome):
        async with at_work(site, Random(0), copies) as drill:
            await story(drill, *site.hosts)
            await drill.settle()
            await drill.check()

    outcome = run(0, Size(bug=bug, watches_scrubs=False), scenario, make_world=make_site)
    print(*outcome.history, sep="\n")
    return outcome.problem


async def go_on_alone(drill, host):
    """Follow the runbook for dead hosts, once this host has an etcd."""
    with trio.fail_after(VOTE_S):
        while not await drill.admin.run(host, "resume"):  # Refused until a node has started.
            await trio.sleep(1)
    await trio.sleep(VOTE_S)
    for step in ("accept_loss", "remove_nodes", "adopt"):
        await drill.admin.run(host, step)


async def both_sides_write(drill, first, second, third):
    drill.site.cut(third)
    await drill.admin.recover(third)
    await go_on_alone(drill, third)
    for host in (first, third):
        flushed = len(drill.ledger.flushed)
        await drill.users.do(host, "create", copies=3)
        await drill.users.do(host, "write", 1)
        assert len(drill.ledger.flushed) >= flushed + 2
        await drill.copy_metadata(host)
    drill.keep(drill.site.etcds[0])
    drill.bring_hosts_back()


async def a_rollback_follows_the_last_copy(drill, first, second, third):
    await drill.users.do(first, "roll_back", 1)
    await drill.backups.run(first)
    await drill.admin.restore(first)
    drill.keep(drill.site.etcds[-1])


async def a_restore_begins_on_a_host_that_was_off(drill, first, second, third):
    await first.cut_power()
    await trio.sleep(VOTE_S)
    await drill.users.do(second, "create", copies=3)
    await drill.copy_metadata(second)
    drill.site.lose_members(first, second, third)
    drill.bring_hosts_back()
    await drill.admin.restore(first)
    drill.keep(drill.site.etcds[-1])


async def a_second_recovery_follows_an_outdated_restore(drill, first, second, third):
    await drill.users.do(second, "create", copies=3)
    await drill.copy_metadata(second)
    await drill.admin.restore(first)
    await trio.sleep(VOTE_S)
    await drill.admin.accept(first)
    drill.keep(drill.site.etcds[-1])


async def all_drives_meet_a_repeated_restore_at_once(drill, first, second, third):
    await drill.admin.restore(first)
    await trio.sleep(3)
    await drill.users.do(first, "write", 1)
    if_first, delays_s = admission._if_first, [1.2, 1.4, 1.6]

    async def after_all_have_read_the_map(*arguments):
        await trio.sleep(delays_s.pop() if delays_s else 0)
        return await if_first(*arguments)

    with patch.object(admission, "_if_first", after_all_have_read_the_map):
        await drill.admin.restore(first)
        await trio.sleep(4)
    assert not any("waits: it has writes" in line for line in drill.site.history.lines)
    drill.keep(drill.site.etcds[-1])


async def each_side_gives_a_new_drive_the_same_id(drill, first, second, third):
    drill.site.cut(third)
    for host in (first, third):
        await drill.admin.restore(host)
        await drill.replace_drive(host.drives[0], "dies")
        await trio.sleep(3)
        await go_on_alone(drill, host)
        await drill.users.do(host, "create", copies=3)
    drill.keep(drill.site.etcds[1])
    drill.bring_hosts_back()
    await drill.admin.restart(third)
    await trio.sleep(3)
    assert not any("the log ends at" in line for line in drill.site.history.lines)


async def a_restore_follows_the_choice_of_a_side(drill, first, second, third):
    await both_sides_write(drill, first, second, third)
    await drill.settle()
    await drill.admin.restore(third)
    drill.keep(drill.site.etcds[-1])
    await trio.sleep(3)
    await drill.admin.run(third, "adopt")
    await drill.users.do(third, "create", copies=3)


async def all_is_lost_just_after_the_first_write_to_a_pool(drill, *hosts):
    await drill.users.do(hosts[0], "create", copies=2)
    for host in hosts:
        await host.cut_power()
    drill.site.lose_members(*hosts)
    drill.bring_hosts_back()
    await drill.admin.restore(hosts[0])
    drill.keep(drill.site.etcds[-1])


async def a_disk_is_moved_before_the_adoption(drill, first, second, third):
    await a_rollback_follows_the_last_copy(drill, first, second, third)
    await trio.sleep(3)
    await drill.users.do(first, "move", 1)


async def a_new_drive_has_the_address_of_an_awaited_one(drill, first, second, third):
    await third.cut_power()
    await trio.sleep(VOTE_S)
    drill.site.lose_members(first, second, third)
    await drill.replace_drive(first.drives[0], "dies")
    drill.bring_hosts_back()
    await drill.admin.restore(second)
    drill.keep(drill.site.etcds[-1])


async def a_stale_drive_leads_on_a_rolled_back_etcd(drill, first, second, third):
    site = drill.site
    await trio.sleep(2)
    snapshot = site.etcd.save()
    await third.cut_power()
    await trio.sleep(VOTE_S)
    await drill.users.do(first, "create", copies=2)
    await drill.users.do(first, "write", 1)
    await trio.sleep(2)
    for host in (first, second):
        await host.cut_power()
    drill.keep(site.copy_etcd(site.etcd, snapshot))
    drill.bring_hosts_back()
    for _ in range(2):
        await trio.sleep(VOTE_S)
        await drill.admin.restart(third)
    await drill.admin.accept(third)
    await trio.sleep(5)
    assert sum(key.startswith(site.keys.diverged) for key in site.etcd.keys) >= 2
    await drill.admin.restore(first)
    drill.keep(site.etcds[-1])


async def lose_a_disks_record(drill, host, snapshot=None):
    """Create a disk, cut the power of all hosts, and roll etcd back to before the disk."""
    site = drill.site
    snapshot = snapshot or site.etcd.save()
    await drill.users.do(host, "create", copies=3)
    await trio.sleep(2)
    for each in site.hosts:
        if each.is_on:
            await each.cut_power()
    drill.keep(site.copy_etcd(site.etcd, snapshot))
    drill.bring_hosts_back()
    await trio.sleep(VOTE_S)


async def a_disk_is_created_on_a_rolled_back_etcd(drill, first, second, third):
    await lose_a_disks_record(drill, first)
    await drill.users.do(first, "create", copies=3)
    await drill.admin.accept(first)


async def only_a_node_that_was_off_trusts_a_rolled_back_etcd(drill, first, second, third):
    await third.cut_power()
    await trio.sleep(VOTE_S)
    await lose_a_disks_record(drill, first)
    await drill.users.do(third, "create", copies=3)
    with drill.site.command(third, "create, as a mount does", 20):
        async with product.client() as client, client.connect() as cluster:
            await vdis.create(Client.over(cluster), "d9-new.raw", 4096, copies=3)
    assert sum("no disk can be created" in line for line in drill.site.history.lines) == 2
    await drill.admin.accept(first)


async def a_node_that_went_off_after_the_backup_vouches_for_it(drill, first, second, third):
    await trio.sleep(2)
    snapshot = drill.site.etcd.save()
    await third.cut_power()
    await trio.sleep(VOTE_S)
    await lose_a_disks_record(drill, first, snapshot)
    await drill.users.do(third, "create", copies=3)
    await drill.admin.accept(first)


async def only_given_up_drives_have_a_disk_from_before_the_fork(drill, *hosts):
    site = drill.site
    await trio.sleep(2)
    snapshot = site.etcd.save()
    before = {host: [*map(holdings_of, host.drives)] for host in hosts}
    await drill.users.do(hosts[0], "create", copies=1)
    drill.ledger.changed.clear()  # Neither side changes that disk, so no choice gives it up.
    unaware = next(host for host in hosts if [*map(holdings_of, host.drives)] == before[host])
    others = [host for host in hosts if host is not unaware]
    await unaware.cut_power()
    await drill.admin.restore(others[0])
    await go_on_alone(drill, others[0])
    await drill.users.do(others[0], "create", copies=2)
    for host in others:
        await host.cut_power()
    drill.keep(site.copy_etcd(site.etcds[0], snapshot))
    unaware.boot()
    others[0].boot()
    await trio.sleep(VOTE_S)
    await drill.admin.accept(unaware)
    drill.bring_hosts_back()


async def resume_comes_before_any_node(drill, first, second, third):
    await drill.users.do(first, "create", copies=2)
    await drill.admin.restore(first)
    assert not await drill.admin.run(first, "resume")
    drill.keep(drill.site.etcds[-1])


@pytest.mark.parametrize(
    ("story", "copies"),
    [(both_sides_write, 3), (a_rollback_follows_the_last_copy, 1)],
)
def test_a_recovery_destroys_nothing(story, copies):
    assert not problem_of(story, copies)


@in_soak
@pytest.mark.parametrize(
    ("story", "copies"),
    [
        (a_restore_begins_on_a_host_that_was_off, 3),
        (a_disk_is_moved_before_the_adoption, 3),
        (a_new_drive_has_the_address_of_an_awaited_one, 3),
        (all_is_lost_just_after_the_first_write_to_a_pool, 3),
        (each_side_gives_a_new_drive_the_same_id, 3),
        (a_restore_follows_the_choice_of_a_side, 3),
        (a_second_recovery_follows_an_outdated_restore, 3),
        (all_drives_meet_a_repeated_restore_at_once, 3),
        (a_disk_is_created_on_a_rolled_back_etcd, 3),
        (only_a_node_that_was_off_trusts_a_rolled_back_etcd, 3),
        (a_node_that_went_off_after_the_backup_vouches_for_it, 3),
        (resume_comes_before_any_node, 3),
        (only_given_up_drives_have_a_disk_from_before_the_fork, 1),
    ],
)
def test_nor_does_it_in_a_rarer_case(story, copies):
    assert not problem_of(story, copies)


@in_soak
def test_the_maps_of_a_rolled_back_etcd_do_not_outrank_those_that_it_lost():
    assert not problem_of(a_stale_drive_leads_on_a_rolled_back_etcd, 3)


@in_soak
@pytest.mark.parametrize(
    ("bug", "story", "copies", "finding"),
    [
        ("recover_without_a_timeline", both_sides_write, 3, "I19"),
        ("overwrite_diverged_drives", both_sides_write, 3, "I19"),
        ("doubt_no_disk", a_rollback_follows_the_last_copy, 1, "former contents"),
    ],
)
def test_a_planted_bug_fails_a_story_of_the_gate(bug, story, copies, finding):
    assert finding in problem_of(story, copies, bug).rpartition("AssertionError")[2]

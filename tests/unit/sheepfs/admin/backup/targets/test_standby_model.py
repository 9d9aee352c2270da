"""Two sites go through random changes, outages and failovers; a dict says what they must hold.

After its first copies, the standby may fetch 1.3 times the bytes that were written. That counts
packs, not the index. A new disk could hide waste in that sum, so the bound also holds from each
complete update to the next, except for what interrupted runs fetched: that may be fetched again.
These histories are short: test_points.py bounds what compaction adds in long ones.
"""

import random

import pytest

from e2e.soak import always_or_at_full_length, slow
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.targets import catalogue, pruning
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.disks import vdis
from sheepfs.admin.transfer.access import free_name
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, make, run, two_sites

pytestmark = slow
NAMES = ("a.raw", "b.raw", "f/c.raw")
BLOCKS = 160


class Model:
    def __init__(self, rng, active, standby, target):
        self.rng, self.active, self.standby, self.target = rng, active, standby, target
        self.disks = {}
        self.changed = 0
        self.changed_before = self.fetched_before = 0
        """What the check of the next complete update leaves out."""
        self.longest_write = rng.choice((1, 8, 48))

    def noise(self, blocks):
        self.changed += blocks * BLOCK
        return self.rng.randbytes(blocks * BLOCK)

    async def write(self, name):
        data = self.noise(count := self.rng.randint(1, self.longest_write))
        at = self.rng.randrange(BLOCKS - count) * BLOCK
        await self.active.write(name, at, data)
        self.disks[name][at : at + len(data)] = data

    async def discard(self, name):
        at = self.rng.randrange(BLOCKS - 4) * BLOCK
        await self.active.punch(name, at, 4 * BLOCK)
        self.disks[name][at : at + 4 * BLOCK] = bytes(4 * BLOCK)

    async def create(self, name):
        await free_name(self.active, name)
        await make(self.active, name, data := self.noise(BLOCKS))
        self.disks[name] = bytearray(data)

    async def delete(self, name):
        await vdis.delete(self.active.client, name, with_snapshots=self.rng.random() < 0.5)
        del self.disks[name]

    async def reuse(self, name):
        await self.delete(name)
        await self.create(name)

    async def rename(self, name):
        """Take a free name, or swap names with another disk."""
        other = self.rng.choice([each for each in NAMES if each != name])
        swap = [(other, "swap"), (name, other), ("swap", name)]
        for old, new in swap if other in self.disks else [(name, other)]:
            await free_name(self.active, new)
            await self.active.rename(old, new)
            self.disks[new] = self.disks.pop(old)

    async def change(self):
        name = self.rng.choice([*NAMES, *self.disks, *self.disks])
        steps = [self.write] * 5 + [self.rename] * 3 + [self.discard, self.delete, self.reuse]
        step = self.rng.choice(steps) if name in self.disks else self.create
        print(step.__name__, name)
        await step(name)

    async def cut_run(self, site, schedule):
        self.target.requests_left = self.rng.randrange(25)
        await running.run_now(site.client, schedule)
        self.target.requests_left = float("inf")

    async def standby_is_away(self):
        await run(self.active, "out")

    async def backup_is_cut(self):
        await self.cut_run(self.active, "out")
        await running.run_now(self.standby.client, "dr")

    async def update_is_cut(self):
        await run(self.active, "out")
        before = self.target.fetched
        await self.cut_run(self.standby, "dr")
        self.fetched_before += self.target.fetched - before

    async def prune(self):
        self.target.age(days=2)
        await pruning.prune(self.target.open(), Keep(last=1))

    async def catch_up(self):
        await run(self.active, "out")
        await run(self.standby, "dr")
        found = await disks_of(self.standby)
        assert found.keys() == self.disks.keys()
        assert not [name for name in found if found[name] != self.disks[name]]
        assert (await catalogue.read(self.target.open())).current.keys() == self.disks.keys()
        print("fetched per changed byte:", self.target.fetched / max(self.changed, 1))
        assert self.target.fetched <= 1.3 * self.changed
        fetched = self.target.fetched - self.fetched_before
        assert fetched <= 1.3 * (self.changed - self.changed_before)
        self.changed_before, self.fetched_before = self.changed, self.target.fetched

    async def fail_over(self):
        """Every second one is a failback. The target may be down for the promotion."""
        is_down = self.rng.random() < 0.3
        await (self.catch_up() if is_down else run(self.active, "out"))
        self.target.requests_left = 0 if is_down else float("inf")
        done = await manage.promote(self.standby.client, "dr")
        self.target.requests_left = float("inf")
        assert (done.behind, done.errors, bool(done.target_error)) == ({}, {}, is_down)
        assert done.disks.keys() == self.disks.keys()
        self.active, self.standby = self.standby, self.active
        await manage.resume(self.standby.client, "dr")


@pytest.mark.parametrize("seed", always_or_at_full_length(range(3), range(3, 200)))
async def test_a_standby_ends_with_the_right_disks_and_fetches_only_changes(seed):
    rng = random.Random(seed)
    async with two_sites(keep=rng.randint(1, 2)) as sites:
        model = Model(rng, *sites)
        for name in NAMES[:2]:
            await model.create(name)
        await model.catch_up()
        # The first copies would hide later waste.
        model.changed = model.target.fetched = model.changed_before = model.fetched_before = 0
        events = [model.standby_is_away, model.backup_is_cut, model.update_is_cut, model.prune]
        for event in rng.choices([*events, model.catch_up, *[model.fail_over] * 3], k=6):
            for _ in range(rng.randint(1, 3)):
                await model.change()
            print(event.__name__)
            await event()
        await model.catch_up()

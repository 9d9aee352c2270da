"""A real schedule, which backs up the first disk and keeps only its newest point."""

from __future__ import annotations

from itertools import pairwise

from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.targets import points, reading, targets
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client
from sim.disasters import product
from sim.disasters.ledger import Stamp, check_owner, stamps_in
from sim.disasters.site import DisasterSite
from sim.hosts import Host

NAME = "offsite"
RUN_S = 20.0


class Backups:
    """See the module.

    Attributes:
        newest: after each run, the stamps in the newest point of each disk, by its name.
    """

    def __init__(self, site: DisasterSite, directory: str) -> None:
        self._site = site
        self._url, self._key_file = f"{directory}/target", f"{directory}/key"
        self.newest: list[dict[str, set[Stamp]]] = []

    async def set_up(self, client: Client) -> None:
        await targets.add(client, NAME, self._url, self._key_file)
        hourly = manage.define(["d1-*"], every_s=3600, time_zone="UTC", keep=Keep(1), backup=NAME)
        await manage.add(client, NAME, hourly)

    async def run(self, host: Host) -> None:
        """Do what the scheduler does when a run is due."""
        with self._site.command(host, "schedule", RUN_S):
            async with product.client() as client:
                # The simulated copies of the metadata have no secrets.
                await targets.add(client, NAME, self._url, self._key_file)
                if not await product.awaits_adoption(client.session):
                    run = await running.run_now(client, NAME)
                    self._site.history.say("admin", f"  errors: {run.errors}")
        key = await targets.read_key(self._key_file)
        async with targets.opened_at(self._url, key) as target:
            newest = points.newest(await target.points())
            self.newest.append({name: await _read(target, p) for name, p in newest.items()})
        self._site.history.say("-", f"the newest backups have {self.newest[-1]}")

    def check(self, owed: set[Stamp]) -> None:
        """No run has put a disk's former contents in the place of a better backup."""
        for before, after in pairwise(set().union(*run.values()) for run in self.newest):
            dropped = (before - after) & owed
            assert not dropped, f"the newest backup has former contents, without {sorted(dropped)}"


async def _read(target, point: points.Point) -> set[Stamp]:
    found: set[Stamp] = set()

    async def take(offset: int, data: bytes) -> None:
        found.update(stamps_in(data, offset))

    await reading.read_point(target, point, take)
    check_owner(point.name, found)
    return found

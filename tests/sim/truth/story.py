"""Runs a story under the watch, at a site of three hosts whose first has a running guest."""

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.volume import vdimap
from sim.hosts import MIB, Layout, Site
from sim.scenario import Outcome, Size, run
from sim.site_admin import SiteAdmin

DISK = "vm.raw"
DATA = b"x" * BLOCK_SIZE


def _make_site(seed: int, size: Size) -> Site:
    site = Site(seed, Layout([[4096 * MIB]] * 3, 3))
    site.pg_count, site.scrub_every_s, site.out_after_s = 2, 0.0, 600.0
    del site.knobs[vdimap, "PAGES_PER_LOAD"]
    return site


def tell(story, copies: int = 3, bug: str = "", *, watches_health: bool = True) -> Outcome:
    """Call `story` with the site, its administrator, and the guest's file."""

    async def scenario(site: Site, size: Size, outcome: Outcome) -> None:
        admin = SiteAdmin(site)
        with admin.installed():
            async with site.running():
                await site.wait_nodes()
                mount = site.hosts[0].mount
                await mount.start()
                await mount.call(lambda it: it.catalog.vdis.create(DISK, 2 * OBJECT_SIZE, copies))
                file = await mount.open(DISK)
                await file.lock()
                await file.write(0, DATA, dsync=True)
                await site.wait_whole()
                await story(site, admin, file)

    return run(0, Size(bug=bug, watches_health=watches_health), scenario, make_world=_make_site)

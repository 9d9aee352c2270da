"""The seeds of sites: hosts fail, and VMs must go on. See docs/internals/simulation.md."""

from __future__ import annotations

from random import Random

import trio

from fakes.small_store import SMALL_STORE
from sheepfs.cluster import attachments
from sheepfs.cluster.connecting import join
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.records import RecoveryRecord
from sheepfs.volume import vdimap
from sim.clients import OBJECT_SECTORS, Shelf
from sim.hosts import MIB, Layout, Program, Site
from sim.machine import HOST
from sim.registers import SECTOR
from sim.registers import Volume as Model
from sim.scenario import NO_FAMILIES, Outcome, Size
from sim.site_admin import SiteAdmin
from sim.site_faults import PEER_WAIT_S, SiteFaults
from sim.site_guests import PIECE_BYTES, Bulk, Guest
from sim.verdict import check
from sim.world import CLUSTER, POLL_S
from storaged.leader import relief
from storaged.store import reserve

GROUPS = 16
DRIVE_MIB = (8, 10, 12, 16)
LEVELS = (0.4, 0.6, 0.7)
"""How full the fullest drive is at first. The stores' own tables add a few percent."""
GUESTS = 2
GUEST_OBJECTS = 3
STORE = SMALL_STORE._replace(
    log=176,
    pool=64,
    segment=512,
    most_segments=32,
    reserve=min(DRIVE_MIB) * MIB // 20 // BLOCK_SIZE,
)


def layout_of(seed: int) -> Layout:
    """Return three hosts, five hosts, or two and a witness, by the seed's remainder."""
    rng = Random(f"layout {seed}")
    hosts, copies = ((3, 3), (5, 3), (2, 2))[seed % 3]
    # Pings grow with the square of the drives, so hosts with many are rare at large sites.
    weights = (12, 4, 1, 1) if hosts == 5 else (4, 4, 1, 1)
    counts = rng.choices((1, 2, 3, 4), weights, k=hosts)
    if hosts == 3 and rng.random() < 0.3:
        counts = rng.sample((rng.choice((3, 4)), 1, 1), 3)  # One host has most of the drives.
    drives = [[rng.choice(DRIVE_MIB) * MIB for _ in range(count)] for count in counts]
    return Layout(drives + [[]] * (hosts == 2), copies)


def fault_count(seed: int) -> int:
    """Return how many faults a seed has, unless it is told. Most have one, which is cheaper."""
    return Random(f"faults {seed}").choice((1, 1, 2))


def make_site(seed: int, size: Size) -> Site:
    """Return a seed's world, with the product's limits scaled to its tiny drives."""
    site = Site(seed, layout_of(seed))
    site.pg_count, site.sizes, site.scrub_every_s = GROUPS, STORE, 0.0
    site.out_after_s = RecoveryRecord().out_after_s
    site.has_write_cache = size.has_write_cache
    del site.knobs[vdimap, "PAGES_PER_LOAD"]
    site.knobs |= {
        (attachments, "LEASE_TTL_S"): 5,
        (reserve, "_EARLY_ROOM"): 4 * PIECE_BYTES,
        (relief, "OBJECT_SIZE"): PIECE_BYTES,
    }
    return site


async def scenario(site: Site, size: Size, outcome: Outcome) -> None:
    """Fill a site, and bring one fault after another, with a rest after each."""
    rng, admin = Random(f"site {outcome.seed}"), SiteAdmin(site)
    with admin.installed():
        async with site.running():
            site.configure(peer_wait_s=PEER_WAIT_S, parallel=site.parallel)
            await site.wait_nodes()
            shelf, bulk = await _make_disks(site, admin)
            guests = [Guest(site, n, shelf, disk) for n, disk in enumerate(shelf.models, 1)]
            for host in site.storage_hosts:
                host.run(host.start_mount)
            for guest in guests:
                guest.start(rng.choice(site.storage_hosts))
            faults = SiteFaults(site, admin, guests, bulk, rng)
            await site.wait_whole()
            await faults.fill(rng.choice(LEVELS))
            for name in _drawn_faults(site, size, rng):
                site.history.say("FAULT", name)
                outcome.report.append(f"  {name}")
                outcome.faults += 1
                await getattr(faults, name)()
                await faults.rest()
            await faults.stop_guests(site.hosts)
            outcome.operations = sum(guest.done for guest in guests)
            await bulk.verify(site.hosts[0])
            for host in site.storage_hosts:
                await host.mount.unmount()
            Program(site, "admin", "checker")
            await check(site, shelf)


def _drawn_faults(site: Site, size: Size, rng: Random) -> list[str]:
    names = [name for name in SiteFaults.NAMES if name in (size.only or SiteFaults.NAMES)]
    # With three copies, the loss of all that are up to date is more than one host's.
    impossible = ("lose_last_copies",) if site.copies > 2 else ()
    names = [name for name in names if name not in (*size.left_out, *impossible)]
    return rng.choices(names, k=size.faults) if names else []


async def _make_disks(site: Site, admin: SiteAdmin) -> tuple[Shelf, Bulk]:
    models, sectors = {}, GUEST_OBJECTS * OBJECT_SECTORS
    async with join(admin.etcd(), CLUSTER, "admin", network=HOST.get()) as cluster:
        create = cluster.catalog.vdis.create
        for number in range(1, GUESTS + 1):
            record = await create(f"v{number}.raw", sectors * SECTOR, site.copies)
            models[f"v{number}.raw"] = Model(record.id, sectors)
        bulk = Bulk("bulk.raw", await create("bulk.raw", 1024 * OBJECT_SIZE, site.copies))
        await cluster.catalog.layers.want_pool(site.copies)
        await cluster.close()
    while not site.map().pools:
        await trio.sleep(POLL_S)
    return Shelf(models, NO_FAMILIES), bulk

"""Connecting to a cluster: etcd, the storage daemons, and the background tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

import trio

from sheepfs.cluster.abandoned import resync_abandoned
from sheepfs.cluster.accounts import Reporter
from sheepfs.cluster.activity_reporter import ActivityReporter
from sheepfs.cluster.attachments import LEASE_TTL_S
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.disk_tallies import DiskTallies
from sheepfs.cluster.etcd_check import EtcdCheck
from sheepfs.cluster.holder_requests import RequestServer
from sheepfs.cluster.mount_origin import keep_timeline, record_cluster, refuse_other_cluster
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.event_log import events_kept
from sheepfs.metadata.merged_calls import shared
from sheepfs.metadata.older_programs import refuse_older_daemons
from sheepfs.metadata.restored import stay_on_timeline
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map
from sheepfs.monitoring.logs import watch_slow
from sheepfs.monitoring.recorder import Recorder
from sheepfs.net.observer import Observer
from sheepfs.net.router import Router
from sheepfs.net.transport import TCP, Network
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.tasks import plain_errors

START_TIMEOUT_S = 10.0
DIAL_ALL_AFTER_S = 2.0
"""If no heartbeat peer answers: all of them may be dead, and not voted out."""


async def fetch_map(store: Store, keys: Keys, known: ClusterMap | None = None) -> ClusterMap | None:
    """Read the cluster map from etcd, as far as it differs from `known`."""
    found = await read_map(store, keys, known)
    return None if found is None else found.map


@asynccontextmanager
async def join(
    store: Store,
    cluster: str,
    owner: str,
    *,
    stays: bool = False,
    journal: Journal | None = None,
    network: Network = TCP,
) -> AsyncIterator[Cluster]:
    """Like `connect`, but nothing is flushed or detached at the end."""
    keys = Keys(cluster)
    store.trust(keys.fencing)
    catalog = Catalog(store, keys)
    config = await catalog.config()
    journal = journal or Journal()
    refuse_other_cluster(journal, config.cluster, cluster)
    # Each attach reads the map, and a mount that restarts attaches all its disks at once.
    router: Router = Router(
        config.cluster, shared(lambda: fetch_map(store, keys, router.map)), network=network
    )
    first = await fetch_map(store, keys)
    if first is not None:
        keep_timeline(journal, router, first)
        router.take_map(first)
    await stay_on_timeline(store, keys, router.map.chain)
    with plain_errors():
        async with trio.open_nursery() as nursery:
            await nursery.start(router.run)
            await _wait_for_a_node(router, store, keys)
            etcd_check = EtcdCheck(router, store, keys)
            await etcd_check.compare()
            catalog.records.confirm_current = etcd_check.confirm
            await record_cluster(journal, config.cluster, catalog, router)
            me = Cluster(catalog, router, owner, nursery, journal)
            volumes = me.volumes
            nursery.start_soon(volumes.report_stalls)
            nursery.start_soon(RequestServer(store, keys.requests, me.serve_request).run)
            nursery.start_soon(me.follow)
            activity = ActivityReporter(catalog, volumes.held)
            nursery.start_soon(activity.run)
            if stays:
                nursery.start_soon(me.tend, resync_abandoned)
                nursery.start_soon(me.keep_deleted)
            async with _monitored(me, owner, nursery) if stays else nullcontext():
                yield me
            await activity.end()
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def _monitored(me: Cluster, owner: str, nursery: trio.Nursery) -> AsyncIterator[None]:
    """Watch the nodes and report on the disks, in tasks of `nursery`."""
    router, volumes = me.router, me.volumes
    observer = Observer(router, owner, lambda: bool(volumes.attachments.held_before()))
    tallies = DiskTallies(lambda: observer.waited_s)
    reporter = Reporter(router, owner, volumes.accounts, tallies.look)
    recorder = Recorder(router, owner.partition(":")[0], tallies.take)
    nursery.start_soon(observer.run)
    nursery.start_soon(reporter.run)
    nursery.start_soon(watch_slow, lambda: [(a.name, a.traffic) for a in volumes.accounts()])
    nursery.start_soon(recorder.run)
    yield
    await reporter.report()
    await recorder.end()


@asynccontextmanager
async def connect(
    etcd: str, cluster: str, owner: str, journal: Journal | None = None, *, stays: bool = False
) -> AsyncIterator[Cluster]:
    """Connect to a cluster for as long as the block runs.

    Args:
        etcd: `HOST:PORT[,HOST:PORT]`.
        owner: names this mount in messages to others.
        journal: of a mount whose process may be replaced; its state is resumed.
        stays: also run background work, such as resyncing the VDIs of dead mounts.

    Raises:
        UnreachableError: etcd does not answer, or no storage daemon is up.
        UsageError: there is no such cluster, the journal is of another one, or a storage daemon has
            seen more than etcd knows.
    """
    async with Etcd(etcd) as store, join(store, cluster, owner, stays=stays, journal=journal) as me:
        try:
            async with events_kept(me.catalog.records, owner) if stays else nullcontext():
                yield me
        finally:
            with trio.CancelScope(shield=True):
                await me.close()


async def probe_etcd(etcd: str, cluster: str = "default") -> None:
    """Check that etcd takes changes, as an attach needs. A full one still answers reads.

    Raises:
        SheepError: it does not.
    """
    async with Etcd(etcd) as store:
        store.trust(Keys(cluster).fencing)  # A mount may read only the keys of its cluster.
        await store.revoke(await store.grant(LEASE_TTL_S))


async def _wait_for_a_node(router: Router, store: Store, keys: Keys) -> None:
    with trio.move_on_after(START_TIMEOUT_S):
        while not router.links:
            with trio.move_on_after(DIAL_ALL_AFTER_S):
                await router.wait_link()
            if not router.links:
                router.all_links()
        return
    await refuse_older_daemons(store, keys)
    known = ", ".join(f"{n.id} at {n.address}" for n in router.map.nodes.values())
    raise UnreachableError(
        "no storage daemon can be reached; "
        + (f"the cluster has nodes {known}" if known else "the cluster has no nodes yet")
        + ": start sheepfs-storaged on them, or check this host's storage network"
    )

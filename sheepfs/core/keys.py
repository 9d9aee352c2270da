"""The keys that a cluster keeps in etcd; docs/internals/etcd.md lists each with its fields."""

from __future__ import annotations

from functools import cached_property
from urllib.parse import quote

from sheepfs.core.names import DELETED, check_cluster_name


class Keys:
    """Names of a cluster's keys, all but secrets below `/sheepfs/<cluster>/`."""

    def __init__(self, cluster: str) -> None:
        check_cluster_name(cluster)
        self.cluster_name = cluster
        self.root = f"/sheepfs/{cluster}/"
        self.config = self.root + "config"
        self.map = self.root + "map"
        self.leader = self.root + "leader"
        self.nodes = self.root + "nodes/"
        self.places = self.root + "places/"
        self.alive = self.root + "alive/"
        self.ended = self.root + "ended/"
        self.pools = self.root + "pools/"
        self.cold_pools = self.root + "cold-pools/"
        self.cold_policies = self.root + "cold-policies/"
        self.vdis = self.root + "vdis/"
        self.vdi_names = self.root + "vdi-names/"
        self.entries = self.root + "entries/"
        self.moving = self.root + "moving"
        self.quotas = self.root + "quotas"
        self.locks = self.root + "locks/"
        self.holders = self.root + "holders/"
        self.layers = self.root + "layers/"
        self.trash = self.root + "trash/"
        self.trash_ages = self.root + "trash-ages"
        self.snapshots = self.root + "snapshots/"
        self.retired = self.root + "retired/"
        self.requests = self.root + "requests/"
        self.building = self.root + "building/"
        self.reclaim = self.root + "reclaim/"
        self.positions = self.root + "positions/"
        self.counters = self.root + "counters/"
        self.reserved = self.root + "reserved/"
        # Below a prefix that the mounts of existing clusters may write, and that nobody watches.
        self.activity = self.reserved + "activity/"
        self.stalls = self.reserved + "stalls/"
        self.work = self.reserved + "work/"
        self.running_work = self.reserved + "running/"
        self.readers = self.reserved + "readers/"
        self.settings = self.root + "settings/"
        self.racks = self.settings + "racks/"
        self.wishes = self.root + "wishes/"
        self.verified = self.root + "verified/"
        self.accepted_loss = self.root + "accepted-loss"
        self.losses = self.root + "losses/"
        self.events = self.root + "events/"
        self.curves = self.root + "curves/"
        self.identities = self.root + "identities/"
        self.etcd_restart = self.root + "etcd-restart"
        self.stopping = self.root + "stopping/"
        self.instances = self.root + "instances/"
        self.instance_requests = self.root + "instance-requests/"
        self.backups = self.root + "backups/"
        self.schedules = self.root + "schedules/"
        self.schedule_runs = self.root + "schedule-runs/"
        self.last_runs = self.schedule_runs + "last/"
        self.freezers = self.schedule_runs + "freezers/"
        self.freeze_requests = self.schedule_runs + "requests/"
        self.frozen = self.schedule_runs + "frozen/"
        self.alerts = self.root + "alerts/"
        self.ebs_tokens = self.root + "ebs-tokens/"
        self._name_recovery()
        self._name_secrets(f"/sheepfs-secrets/{cluster}/")

    def _name_recovery(self) -> None:
        """Written by `sheepfs.recovery`."""
        self.fencing = self.root + "fencing"
        self.unadopted = self.root + "unadopted"
        self.importing = self.root + "importing"
        self.diverged = self.root + "diverged/"
        self.given_up = self.root + "given-up/"
        self.newer_copies = self.root + "newer-copies/"

    def _name_secrets(self, secrets: str) -> None:
        """Kept apart, and read and written only by `sheepfs.metadata.secret_records`."""
        self.secrets = secrets
        self.seal = secrets + "seal"
        self.key_copies = secrets + "key-copies/"
        self.former_keys = secrets + "former-keys/"
        self.authority = secrets + "authority"
        self.next_authority = secrets + "next-authority"
        self.ebs_keys = secrets + "ebs-keys/"
        self.ebs_regions = secrets + "ebs-regions/"
        self.console_users = secrets + "console-users/"
        self.backup_targets = secrets + "backup-targets/"
        self.alert_receivers = secrets + "alert-receivers/"

    @cached_property
    def of_mounts(self) -> tuple[str, ...]:
        """The keys that mounts may write; those that end with `/` are prefixes."""
        return (
            *(self.vdis, self.vdi_names, self.entries, self.moving, self.locks, self.holders),
            *(self.layers, self.trash, self.snapshots, self.retired, self.requests, self.building),
            *(self.reclaim, self.reserved, self.pools, self.events),
            *(self.freezers, self.freeze_requests, self.frozen),
            *map(self.counter, ("vdi", "layer", "event", "audit")),
        )

    @property
    def restart_turn(self) -> str:
        """Key of the host that restarts its programs. Hosts with only a mount do so too."""
        return self.reserved + "restart"

    def node(self, node: int) -> str:
        """Key of a node's permanent facts."""
        return f"{self.nodes}{node}"

    def place(self, node: int) -> str:
        """Key of where a node's data directory is."""
        return f"{self.places}{node}"

    def alive_plain(self, node: int) -> str:
        """Leased key under which a daemon of 64228979 may repeat its record, without its level.

        It sorts before `alive_node`: every version takes a node's last record that it can read.
        """
        return f"{self.alive}0.1/{node}"

    def alive_node(self, node: int) -> str:
        """Leased key of a running node."""
        return f"{self.alive}{node}"

    def ended_run(self, node: int, incarnation: int) -> str:
        """Leased key by which a running node says that it has all changes of an earlier run."""
        return f"{self.ended}{node}/{incarnation}"

    def pool(self, copies: int) -> str:
        """Key that asks the leader for a pool of `copies`."""
        return f"{self.pools}{copies}"

    def cold_pool(self, pool: int) -> str:
        """Key that asks the leader for a cold pool."""
        return f"{self.cold_pools}{pool}"

    def cold_policy(self, vdi: int) -> str:
        """Key of a VDI's policy for cold data."""
        return f"{self.cold_policies}{vdi}"

    def vdi(self, name: str) -> str:
        """Key of a VDI's record."""
        return self.vdis + name

    def deleted(self, vdi: int) -> str:
        """Key of the record of a VDI that was deleted while it was in use, and still is.

        Older mounts, which do not know this feature, still find it there by its id.
        """
        return f"{self.vdis}{DELETED}{vdi}"

    def vdi_name(self, vdi: int) -> str:
        """Key of a VDI's current name, to find its record by id."""
        return f"{self.vdi_names}{vdi}"

    def entry(self, name: str) -> str:
        """Key of a folder, or of a symbolic link."""
        return self.entries + name

    def lock(self, vdi: int) -> str:
        """Leased key of the mount that holds a VDI."""
        return f"{self.locks}{vdi}"

    def holder(self, vdi: int) -> str:
        """Key of the mount that has not detached a VDI cleanly; it outlives the lock."""
        return f"{self.holders}{vdi}"

    def opener(self, vdi: int, owner: str = "") -> str:
        """Leased key of a mount that has a VDI open; without `owner`, the prefix of all.

        Below `holders/`, which the mounts of existing clusters may write.
        """
        return f"{self.holders}{vdi}/{quote(owner, safe=':/', errors='surrogateescape')}"

    def reader(self, item: int, owner: str = "") -> str:
        """Like `opener`, for a mount whose programs only read a disk or snapshot.

        Not below `holders/`, where any key keeps a disk from being deleted or rolled back.
        """
        return f"{self.readers}{item}/{quote(owner, safe=':/', errors='surrogateescape')}"

    def layer(self, layer: int) -> str:
        """Key of a layer's record."""
        return f"{self.layers}{layer}"

    def trashed(self, item: int) -> str:
        """Key of a deleted VDI or snapshot that can still be restored."""
        return f"{self.trash}{item}"

    def snapshots_of(self, vdi: int) -> str:
        """Prefix of a VDI's snapshots."""
        return f"{self.snapshots}{vdi}/"

    def snapshot(self, vdi: int, tag: str) -> str:
        """Key of a snapshot's record."""
        return f"{self.snapshots}{vdi}/{tag}"

    def retired_name(self, name: str) -> str:
        """Key that keeps the name of a deleted VDI for its snapshots."""
        return self.retired + name

    def requests_of(self, vdi: int) -> str:
        """Prefix of the leased keys of requests to a VDI's holder."""
        return f"{self.requests}{vdi}/"

    def request(self, vdi: int, number: str) -> str:
        """Leased key of one request to a VDI's holder."""
        return self.requests_of(vdi) + number

    def instance(self, ident: str) -> str:
        """Key of a virtual machine; leased while it runs."""
        return self.instances + ident

    def requests_of_instance(self, ident: str) -> str:
        """Prefix of the leased keys of requests to a virtual machine's host."""
        return f"{self.instance_requests}{ident}/"

    def building_layer(self, layer: int) -> str:
        """Leased key of a layer whose map is being made: reclaim leaves it alone."""
        return f"{self.building}{layer}"

    def reclaim_family(self, family: int) -> str:
        """Key that requests a reclaim of a family."""
        return f"{self.reclaim}{family}"

    def setting(self, what: str) -> str:
        """Key of what operators have set for all daemons, for example `recovery`."""
        return self.settings + what

    def wish(self, node: int) -> str:
        """Key of what operators want of a node."""
        return f"{self.wishes}{node}"

    def loss(self, epoch: int) -> str:
        """Key of the loss that an operator accepted in this epoch."""
        return f"{self.losses}{epoch}"

    def event(self, place: int) -> str:
        """Key of a slot in the ring buffer of events."""
        return f"{self.events}{place}"

    def audit_event(self, place: int) -> str:
        """Key of a slot in the ring buffer of users' changes; older programs list these too."""
        return f"{self.events}audit/{place}"

    def curve_point(self, span: str, place: int) -> str:
        """Key of a slot in a span's ring buffer of points."""
        return f"{self.curves}{span}/{place}"

    def identity(self, id_: str) -> str:
        """Key of an identity's record."""
        return self.identities + id_

    def reserved_id(self, item: int) -> str:
        """Leased key of an id that one VDI or snapshot is to get."""
        return f"{self.reserved}{item}"

    def counter(self, what: str) -> str:
        """Key of the last number given out: `node`, `vdi`, `layer`, `event` or `audit`."""
        return self.counters + what

"""The code of every finding. Mutes and monitoring rules name codes, so none is ever renamed."""

from __future__ import annotations

from itertools import takewhile
from typing import NamedTuple

DOWN = "down"
"""Some reads or writes wait or fail."""
DEGRADED = "degraded"
"""Data is less safe than it should be, or something will go wrong if it is left."""
WARNING = "warning"
"""It needs an operator, and has an alert of its own. It leaves the verdict at `ok`."""
ADVICE = "advice"
"""Worth knowing. It leaves the verdict at `ok`, and opens no alert."""


class Code(NamedTuple):
    """What all findings with one code have in common.

    Attributes:
        remedy: for a finding whose check knows no better one.
        follows: it is a stage of another trouble, so it is no news while an alert is open.
        key: of a warning's alert, with `{}` for the subject. It never changes, because hosts
            of different releases share the alerts.
    """

    severity: str
    remedy: str = ""
    follows: bool = False
    key: str = ""


_WAIT = "wait: this ends by itself"
_BRING_BACK = "wait for recovery. If a node is down, bring it back or replace it"
_CHECK_PATH = "check that path's cable, switch port, firewall and MTU"

BACKUP_CODES: dict[str, Code] = {
    "backups-unknown": Code(
        WARNING, "run `sheepctl cluster status -v` for details", key="schedules:unknown"
    ),
    "guest-frozen": Code(WARNING, key="schedules:frozen:{}"),
    "no-scheduler": Code(WARNING, key="schedules:no-service"),
    "schedule-clock": Code(
        WARNING,
        "check NTP on the hosts and the target; this ends with the first run after that",
        key="schedule:{}:clock",
    ),
    "schedule-failed": Code(WARNING, key="schedule:{}:failed"),
    "schedule-overdue": Code(WARNING, key="schedule:{}:overdue"),
    "backup-failed": Code(WARNING, key="target:{}:failed"),
    "backup-damaged": Code(WARNING, key="schedule:{}:damaged"),
    "backup-overdue": Code(WARNING, key="schedule:{}:stale"),
    "backup-dropped": Code(WARNING, key="schedule:{}:dropped"),
    "standby-behind": Code(WARNING, key="schedule:{}:lag"),
    "vm-too-many-disks": Code(WARNING, key="schedule:{}:too-many-disks"),
    "vm-not-covered": Code(WARNING, key="schedule:{}:gaps"),
    "host-vms-unknown": Code(WARNING, key="schedule:{}:silent-hosts"),
    "vm-state-unsaved": Code(WARNING, key="schedule:{}:unsaved"),
    "snapshot-inconsistent": Code(WARNING, key="schedule:{}:inconsistent"),
}

# Findings are shown in this order, so a code stands above those that it can cause.
CODES: dict[str, Code] = {
    # The cluster as a whole.
    "no-nodes": Code(DOWN),
    "no-node-answers": Code(DOWN),
    "restore-waits": Code(DOWN, _WAIT),
    "other-timeline": Code(DEGRADED, "pick one side: sheepctl metadata status"),
    "newer-metadata": Code(DEGRADED, "use it or dismiss it: sheepctl metadata status"),
    "adoption-due": Code(DEGRADED, "sheepctl metadata adopt"),
    "etcd-restored": Code(DEGRADED),
    "etcd-differs": Code(DEGRADED, "see docs/operation/runbooks/lost-etcd.md"),
    "etcd-full": Code(DEGRADED),
    "etcd-alarm": Code(DEGRADED),
    "etcd-host-full": Code(DEGRADED),
    # Drives, nodes and the network.
    "drive-failed": Code(DEGRADED),
    "drive-hangs": Code(DEGRADED),
    "node-down": Code(DEGRADED, "it rejoins by itself; its log tells why it was out"),
    "node-maintenance": Code(DEGRADED, "switch its host on when the work is done"),
    "node-sick": Code(DEGRADED),
    "drive-pauses": Code(DEGRADED),
    "node-pauses": Code(DEGRADED),
    "node-full": Code(DEGRADED),
    "node-unreachable": Code(DEGRADED, _CHECK_PATH),
    "node-fails-probe": Code(DEGRADED, _CHECK_PATH),
    "node-slow": Code(DEGRADED, "check the node's drive, and the network on that path"),
    "node-behind": Code(DEGRADED, "let it resync, and find out why its drive has lost writes"),
    "drive-failing": Code(DEGRADED),
    "drive-smart-warning": Code(DEGRADED),
    "segments-lost": Code(DEGRADED, "let it repair them, and check its file system"),
    "etcd-slow": Code(DEGRADED),
    "etcd-member-down": Code(DEGRADED),
    # What does not work.
    "mount-vanished": Code(DOWN),
    "packs-lost": Code(DOWN),
    "groups-outdated": Code(DOWN, "start the other nodes, which may have newer data"),
    "reads-wait": Code(DOWN, "start the nodes that are down"),
    "disk-stalled": Code(DOWN, "mend what the disk waits for; it then goes on by itself"),
    "flushes-fail": Code(
        DOWN, "if unflushed writes were lost, stop and start the VM; otherwise mend that cause"
    ),
    # What runs out.
    "few-inodes": Code(DEGRADED),
    "node-nearly-full": Code(DEGRADED),
    "few-descriptors": Code(DEGRADED),
    "etcd-nearly-full": Code(DEGRADED),
    "etcd-few-descriptors": Code(DEGRADED),
    "counter-ends": Code(DEGRADED, "see docs/reference/limits.md"),
    "restore-holds-space": Code(DEGRADED),
    "disk-doubtful": Code(DEGRADED),
    # Damage, and repairs that do not get on.
    "replicas-unrepairable": Code(DEGRADED),
    "blocks-corrupt": Code(DEGRADED),
    "histories-diverged": Code(DEGRADED),
    "copies-missing": Code(DEGRADED),
    "shards-missing": Code(DEGRADED, "stop no other node until they are rebuilt"),
    "shards-damaged": Code(DEGRADED, "repair is automatic; if this stays, check the drives"),
    "recovery-waits": Code(DEGRADED, "mend what it waits for: see `sheepctl cluster recovery`"),
    "shard-rebuild-waits": Code(DEGRADED, "mend what they wait for"),
    "conversion-stuck": Code(DEGRADED, "if its drive is full, make room on it"),
    # What will go wrong if it is left.
    "etcd-two-members": Code(DEGRADED),
    "etcd-one-member": Code(DEGRADED),
    "drive-worn": Code(DEGRADED),
    "drive-stays-locked": Code(DEGRADED),
    "node-draining": Code(DEGRADED, "remove the node once its data has moved"),
    "too-few-nodes": Code(DEGRADED),
    "zone-vital": Code(DEGRADED),
    "class-too-small": Code(DEGRADED),
    "node-ignores-classes": Code(DEGRADED),
    "cold-policy-unusable": Code(DEGRADED),
    "cold-default-missing": Code(DEGRADED),
    "cold-pool-unknown": Code(DEGRADED),
    "clock-skew": Code(DEGRADED),
    "certificate-expires": Code(DEGRADED),
    "authority-expires": Code(DEGRADED),
    "work-unfinished": Code(DEGRADED),
    "export-failed": Code(DEGRADED),
    "export-stale": Code(DEGRADED),
    "scrub-late": Code(DEGRADED),
    "other": Code(DEGRADED, "see the logs of the storage daemons"),
    # What follows from the above.
    "groups-stopped": Code(DOWN, "bring back the nodes that are down", follows=True),
    "groups-await-node": Code(DOWN, follows=True),
    "groups-peering": Code(DOWN, _WAIT, follows=True),
    "groups-await-leader": Code(DOWN, _WAIT, follows=True),
    "packs-unreadable": Code(DOWN, follows=True),
    "stripes-unreadable": Code(DOWN, follows=True),
    "groups-degraded": Code(DEGRADED, _BRING_BACK, follows=True),
    "stripes-degraded": Code(DEGRADED, _BRING_BACK, follows=True),
    "node-recovering": Code(DEGRADED, _WAIT, follows=True),
    "groups-resyncing": Code(DEGRADED, _WAIT, follows=True),
    "recovery-running": Code(DEGRADED, _WAIT, follows=True),
    "copies-uncounted": Code(
        DEGRADED,
        "mend any other trouble. `sheepctl cluster status` on a host with drives then counts them",
        follows=True,
    ),
    "shards-uncounted": Code(DEGRADED, _WAIT, follows=True),
    "pack-removal-waits": Code(DEGRADED, follows=True),
    # Warnings.
    **BACKUP_CODES,
    "move-stopped": Code(WARNING, key="disk:{}:move"),
    "folder-over-quota": Code(WARNING, key="folder:{}:quota"),
    "cluster-key-unsaved": Code(
        WARNING,
        "save it with `sheepctl cluster key --out FILE`, and confirm the copy with --saved FILE",
        key="encryption:unsaved",
    ),
    "drive-key-unsealed": Code(
        WARNING,
        "run `sheepctl host upkeep` there, and keep the earlier cluster key",
        key="encryption:unsealed",
    ),
    "restore-needs-earlier-key": Code(
        WARNING,
        "keep the earlier cluster key. If this lasts a minute, run `sheepctl metadata backup`"
        " there, with this release or a later one",
        key="encryption:restore:{}",
    ),
    "drive-plain": Code(
        WARNING,
        "run `sheepctl drive encrypt NODE` there, for one drive at a time",
        key="encryption:plain",
    ),
    "drive-encryption-unknown": Code(
        WARNING, "upgrade that host, and restart its nodes", key="encryption:unknown"
    ),
    # Advice.
    "restore-unfinished": Code(ADVICE),
    "loss-accepted": Code(ADVICE),
    "lost-node-back": Code(ADVICE),
    "schedule-over-quota": Code(ADVICE),
    "copies-not-visible": Code(ADVICE, "run `sheepctl cluster status` on a host with drives"),
    "copies-not-rebuilt": Code(ADVICE),
    "cold-pool-too-small": Code(ADVICE, "add nodes"),
    "class-stands-in": Code(ADVICE, "add drives of the hot class"),
    "pauses-widespread": Code(ADVICE),
    "etcd-not-replicated": Code(ADVICE, "for production, make a cluster with three hosts for etcd"),
    "too-few-groups": Code(ADVICE),
    "rack-unknown": Code(ADVICE),
    "racks-differ": Code(ADVICE),
    "rack-vital": Code(ADVICE),
    "rack-small": Code(ADVICE),
    "own-clock-skew": Code(ADVICE),
    "authority-rotating": Code(ADVICE),
    "one-zone": Code(ADVICE),
}

OUTAGE_CAUSES = frozenset(takewhile(lambda code: code != "mount-vanished", CODES))
"""The codes above "What does not work"."""
ABSENCES = frozenset({"drive-failed", "drive-hangs", "node-down", "node-maintenance", "node-sick"})
"""The codes of a node that is out of service, from which missing copies and recovery follow."""

"""Checks that drives are encrypted, and that a saved key opens them and restores the cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.core.quoting import printable
from sheepfs.core.records import NodeRecord
from sheepfs.core.security_records import OTHERWISE_ENCRYPTED, PLAIN, UNMANAGED

_NO_RESTORE = "the current cluster key does not restore the cluster from"


def check_encryption(facts: Facts) -> Iterator[Finding]:
    """Name the drives that a thief could read, and those that the administrator could lose."""
    setting = facts.encryption
    if not setting.is_used:
        return
    if setting.saved_key != setting.key:
        text = (
            f"no saved copy of the cluster key {setting.key} is confirmed, and without one the"
            " encrypted drives are lost with the hosts' systems"
        )
        yield finding("cluster-key-unsaved", "", text, gist=setting.key)
    places = [facts.places.get(node, NodeRecord(node, "")) for node in sorted(facts.map.nodes)]
    unsealed = [
        place
        for place in places
        if place.encryption not in ("", PLAIN, OTHERWISE_ENCRYPTED)
        and (setting.required or place.encryption in setting.drives)
        and setting.drives.get(place.encryption) not in (setting.key, UNMANAGED)
    ]
    if unsealed:
        text = f"the current cluster key does not open the drive of {_nodes(unsealed)} yet"
        yield finding("drive-key-unsealed", "", text, amounts={"drives": len(unsealed)})
    if not setting.required:
        return
    if plain := [place for place in places if place.encryption == PLAIN]:
        text = f"the drive of {_nodes(plain)} is not encrypted"
        yield finding("drive-plain", "", text, amounts={"drives": len(plain)})
    if unknown := [place for place in places if not place.encryption]:
        text = f"an older version runs {_nodes(unknown)}, and does not encrypt new drives"
        yield finding("drive-encryption-unknown", "", text, amounts={"drives": len(unknown)})


def check_restoring_keys(facts: Facts) -> Iterator[Finding]:
    """Name the copies of the metadata from which only an earlier cluster key may restore."""
    setting = facts.encryption
    places = [
        facts.places.get(node, NodeRecord(node, ""))
        for node in sorted(facts.map.nodes)
        if setting.drive_copies.get(str(node), setting.key) != setting.key
    ]
    if places:
        text = f"{_NO_RESTORE} the drive of {_nodes(places)} yet"
        yield finding("restore-needs-earlier-key", "drives", text, amounts={"drives": len(places)})
    if names := sorted(name for name, key in setting.target_copies.items() if key != setting.key):
        text = f"{_NO_RESTORE} the backup target {some(names)} yet"
        remedy = (
            "run `sheepctl metadata backup` on a storage host that reaches it, and keep the earlier"
            " cluster key"
        )
        yield finding("restore-needs-earlier-key", "targets", text, remedy)


def check_boot(facts: Facts) -> Iterator[Finding]:
    """Name the drives that a host's last upkeep has found unable to unlock at boot."""
    for node in sorted(facts.map.nodes):
        place = facts.places.get(node)
        if place and (why := facts.encryption.locked.get(place.encryption)):
            device = f" ({place.device})" if place.device else ""
            text = (
                f"the drive of {_nodes([place])}{device} will stay locked at the next boot: {why}"
            )
            action = facts.encryption.remedies.get(place.encryption, "run `sheepctl host upkeep`")
            remedy = f"do not reboot {place.host or 'its host'} yet. There, {action}"
            yield finding("drive-stays-locked", node, printable(text), printable(remedy))


def _nodes(places: Sequence[NodeRecord]) -> str:
    return some(f"node {place.id}{place.host and f' on {place.host}'}" for place in places)

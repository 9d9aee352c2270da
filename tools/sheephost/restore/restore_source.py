"""What `sheepctl cluster restore` starts from: the newest copy of the metadata, and its secrets.

Always holds: once a restore has begun, it goes on with the same copy and the same authority.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from sheepfs.admin.base.text import moment
from sheepfs.admin.repair.metadata_backups import SECRETS, TRUSTED, secrets_in
from sheepfs.core.errors import UsageError
from sheepfs.core.metadata_export import Export
from sheepfs.core.records import SecurityRecord
from sheepfs.identity import files
from sheepfs.identity.authority import Authority
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.key_holder import KeyHolder
from sheepfs.recovery.sources import Copy, for_drives
from sheepfs.runtime import durable
from sheepfs.runtime.feedback import note
from sheephost.drives import host_disks
from sheephost.drives.drive_content import content_of
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.restore.host_sources import HostSources, key_of
from sheephost.system import host_plan
from sheephost.system.enrollment import trusted_in

_SECURITY = "settings/security"
_NEW_AUTHORITY = "new_authority"
"""In `Export.site`, but only in the file of an unfinished restore."""
_WITHOUT = (
    "--without-key brings all disks back, but no backup target, alert receiver, console user or"
    " EBS key"
)


@dataclass(frozen=True, slots=True)
class Source:
    """All that goes into the new etcd. `key` is None if the former secrets are given up."""

    export: Export = field(repr=False)
    key: ClusterKey | None
    secrets: Mapping[str, bytes] = field(repr=False)
    trusted_before: str = ""

    @property
    def trusted(self) -> str:
        """The certificates of the authorities to trust: only those that the sealed data has."""
        known = trusted_in(self.authority.certificate + self.trusted_before)
        if successor := self.secrets.get("next-authority"):
            known.add(Authority.unpack(json.loads(successor)).certificate)
        listed = (pem for pem in self.security.authorities.values() if pem in known)
        return "".join(listed) or self.authority.certificate

    @property
    def authority(self) -> Authority:
        """Signs the restored cluster's certificates."""
        return Authority.unpack(json.loads(self.secrets["authority"]))

    @property
    def authority_ids(self) -> set[str]:
        """The authorities whose private keys are among the secrets."""
        packed = filter(None, map(self.secrets.get, ("authority", "next-authority")))
        return {Authority.unpack(json.loads(each)).id for each in packed}

    @property
    def security(self) -> SecurityRecord:
        """The restored cluster's access settings."""
        value = self.export.keys.get(_SECURITY)
        return SecurityRecord.decode(value) if value else SecurityRecord()


def _unfinished_file(machine: Machine) -> Path:
    # Beside the certificate, so that whatever takes this host out of the cluster removes it.
    return machine.identity_dir / "restoring.json"


def unfinished(machine: Machine) -> Export | None:
    """Return the copy with which a restore has begun on this host."""
    path = _unfinished_file(machine)
    return Export.decode(path.read_bytes()) if path.exists() else None


def note_begun(machine: Machine, source: Source) -> None:
    """Have `unfinished` return this copy."""
    new = _unfinished_file(machine).with_suffix(".new")
    new.unlink(missing_ok=True)
    files.write(new, source.export.encode(), 0o600)
    durable.replace(new, _unfinished_file(machine))


def note_finished(machine: Machine) -> None:
    """Undo `note_begun`."""
    _unfinished_file(machine).unlink(missing_ok=True)
    sync(machine.identity_dir)


def own_drives(machine: Machine) -> dict[Path, str]:
    """Return this host's data directories that can be read, each with the id of its cluster."""
    clusters = {}
    for place in host_disks.all_places(machine):
        with suppress(UsageError):  # A failed drive must not prevent the restore.
            if found := content_of(machine, place):
                clusters[place] = found.cluster
    return clusters


def newest_copy(
    machine: Machine,
    drives: Sequence[Path],
    given: Export | None = None,
    key: ClusterKey | None = None,
) -> Export:
    """Return `given`, or the newest copy on this host and these drives. Raises UsageError."""
    return choose(sources_on(machine, drives, given), given, key)


def sources_on(
    machine: Machine, drives: Sequence[Path], given: Export | None = None
) -> HostSources:
    """Read this host's copies, and those on further drives. Raises UsageError: a wrong drive."""
    clusters = own_drives(machine)
    for drive in drives:
        if (found := content_of(machine, drive)) is None:
            raise UsageError(
                f"{drive} has no data of sheepfs. `lsblk -o NAME,LABEL,SERIAL` shows this host's"
                " drives, and the cluster's have the label sheepfs"
            )
        clusters[drive] = found.cluster
    if not clusters:
        raise UsageError("name each of this host's former drives with --drive")
    cluster = given.cluster if given else next(iter(clusters.values()))
    for drive, other in clusters.items():
        if other != cluster:
            raise UsageError(f"{drive} belongs to cluster {other}, not to {cluster}")
    return HostSources(machine, cluster, list(clusters))


def choose(found: HostSources, given: Export | None, key: ClusterKey | None) -> Export:
    """Return `given` or else the newest copy, with the newest secrets. Raises UsageError."""
    best = found.newest()
    if not (given or best):
        raise UsageError(
            "this host and its drives have no copy of the metadata. Restore on another host, or"
            " give an export with --from. `sheepctl metadata fetch` gets one from a backup target"
        )
    if not given and len(best) > 1:
        options = " or ".join(f"--from {copy.id}" for copy in best)
        error = UsageError(f"each of these copies has changes that another lacks: add {options}")
        for line in found.describe():
            error.add_note(line)
        raise error
    chosen = for_drives(Copy(given) if given else best[0], found.drives)
    for copy in found.newer_than(Copy(chosen)):
        note(f"this host has a NEWER copy than the one in use, of {moment(copy.export.created)}")
    return _completed(chosen, [copy.export for copy in found.copies], key)


def _completed(chosen: Export, copies: Sequence[Export], key: ClusterKey | None) -> Export:
    """Take from other copies what one lacks: `metadata export` writes no secrets, for example."""
    site = {name: text for copy in (*copies, chosen) for name, text in copy.site.items()}
    site.pop(_NEW_AUTHORITY, None)
    if copies and copies[-1].position() > chosen.position():
        # The hosts may have got new addresses since an older copy.
        site |= {name: text for name, text in copies[-1].site.items() if name != SECRETS}
    usable = [copy for copy in copies if key and key_of(copy) == key.id]
    if key and usable and key_of(chosen) != key.id:
        note(f"the newest secrets that this key opens are of {moment(usable[-1].created)}")
        site[SECRETS] = usable[-1].site[SECRETS]
    return replace(chosen, site=site)


def with_secrets(machine: Machine, export: Export, key: ClusterKey | None) -> Source:
    """Open a copy's secrets with a saved key, or else with this host's. Raises UsageError."""
    if key is None and key_of(export) and host_plan.has_identity(machine):
        key = KeyHolder(machine.identity_dir).pinned(export.name)
    return opened_with(export, key)


def opened_with(export: Export, key: ClusterKey | None) -> Source:
    """Open a copy's secrets with exactly this key. Raises UsageError."""
    if _NEW_AUTHORITY in export.site:
        raise UsageError("a restore with --without-key has begun here: finish it with that option")
    needed = key_of(export)
    if not needed:
        raise UsageError(f"this copy of the metadata has no secrets. {_WITHOUT}")
    if key is None or key.id != needed:
        instead = f", not {key.id}" if key else ""
        raise UsageError(
            f"the secrets need the cluster key {needed}{instead}: give its file with --key. If that"
            f" key is lost, {_WITHOUT}"
        )
    secrets = secrets_in(export, key)
    trusted_before = secrets.pop(TRUSTED, b"").decode()
    source = Source(export, key, secrets, trusted_before)
    signs = source.security.signs
    if "authority" not in secrets or (signs and signs not in source.authority_ids):
        raise UsageError(
            "the secrets under this key lack the current authority. If the later key is lost, give"
            " --from a copy from before the rotation, which --without-key --dry-run lists."
            f" {_WITHOUT}"
        )
    if signs and signs != source.authority.id:
        # The increments have a later step of the rotation than the export's secrets.
        secrets["authority"] = secrets.pop("next-authority")
    return replace(source, secrets=secrets)


def without_secrets(machine: Machine, export: Export) -> Source:
    """Give a copy a new authority, and drop the former one's identities. Raises UsageError."""
    if _NEW_AUTHORITY not in export.site:
        if unfinished(machine):
            raise UsageError("a restore with the key has begun here: finish it with --key")
        keys = {k: value for k, value in export.keys.items() if not k.startswith("identities/")}
        keys[_SECURITY] = SecurityRecord(required=True).encode()
        site = {**export.site, _NEW_AUTHORITY: json.dumps(Authority.create(export.name).pack())}
        export = replace(export, keys=keys, site=site)
    return Source(export, None, {"authority": export.site[_NEW_AUTHORITY].encode()})

"""The EBS service's records in etcd, both standalone and inside those of VDIs and snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from sheepfs.core.errors import ProtocolError
from sheepfs.core.names import INTERNAL
from sheepfs.core.records import Record

FACTS = INTERNAL + "ebs"
"""The attribute of a VDI or snapshot that has its facts."""
PENDING = INTERNAL + "pending"
"""The attribute of a VDI that gets the blocks of a snapshot: `PendingFacts`."""
SETTINGS = "ebs"
"""Key of `EbsSettings` among the settings."""

_Facts = TypeVar("_Facts", bound=Record)


def tags_among(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes that are tags: neither records nor settings of sheepfs."""
    return {name: text for name, text in attributes.items() if not name.startswith(INTERNAL)}


@dataclass(frozen=True, slots=True)
class KeyRecord(Record):
    """`ebs-keys/<access key id>`: an API user. Anyone who reads it can impersonate that user."""

    name: str
    """For people."""
    secret: str
    is_read_only: bool = False
    created: float = 0.0


@dataclass(frozen=True, slots=True)
class RegionRecord(Record):
    """`ebs-regions/<name>`: a source of snapshot copies. Its key can read everything there."""

    key: str
    """Access key id."""
    secret: str
    url: str = ""
    """Of another cluster's API; empty: it is Amazon's region of that name."""
    ca: str = ""
    """CA certificates (PEM) to verify `url` with; empty: the host's trust store."""


@dataclass(frozen=True, slots=True)
class TokenRecord(Record):
    """`ebs-tokens/<hash of key, action and client token>`, leased: what a request has made."""

    item: int
    """The id that was reserved for it."""
    parameters: str
    """Their hash, to detect reuse of the token with different parameters."""


@dataclass(frozen=True, slots=True)
class EbsSettings(Record):
    """`settings/ebs`: settings that all services of a cluster share."""

    region: str = "us-east-1"
    zones: str = "us-east-1a"
    """Comma-separated names."""
    encrypted_disks: bool = False
    """The operator declares that all data directories are on encrypted disks."""


@dataclass(frozen=True, slots=True)
class InstanceRecord(Record):
    """A virtual machine that runs on a host with the mount."""

    host: str
    uuid: str
    name: str
    """QEMU's `-name`; may be empty."""
    state: str
    """As Amazon calls it: `pending`, `running`, `stopped`."""
    is_silent: bool = False
    """QEMU does not answer; the other fields are the last known values."""
    disks: dict[str, str] = field(default_factory=dict)
    """VDI number -> device name, such as `/dev/sdf`."""
    since: dict[str, str] = field(default_factory=dict)
    """Number of a VDI -> when it was first seen there, in seconds since 1970."""


@dataclass(frozen=True, slots=True)
class VolumeFacts(Record):
    """The EBS-specific properties of a volume."""

    type: str = "gp2"
    iops: int = 0
    """0: the type's default."""
    throughput: int = 0
    """MiB/s; 0: the type's default."""
    zone: str = ""
    snapshot: str = ""
    """Id of the snapshot it was created from."""
    source: str = ""
    """Id of the volume that it is a copy of."""
    modification: dict[str, str] = field(default_factory=dict)
    """The last one, as DescribeVolumesModifications shows it."""
    is_made_here: bool = False
    """Created through the API, not by another program."""


@dataclass(frozen=True, slots=True)
class SnapshotFacts(Record):
    """The EBS-specific properties of a snapshot."""

    description: str = ""
    fast_restores: dict[str, str] = field(default_factory=dict)
    """Zone -> since when, in seconds since 1970."""
    source: dict[str, str] = field(default_factory=dict)
    """Of a copy from another region: `region`, and the ids of `snapshot` and `volume` there."""


@dataclass(frozen=True, slots=True)
class PendingFacts(Record):
    """The state of a VDI that receives a snapshot block by block."""

    snapshot: int
    """The id that is reserved for it."""
    size: int
    """In bytes. A table with the SHA-256 of each received block follows the data."""
    timeout_s: int
    """It is removed when no block has arrived for this long."""
    parent: str = ""
    """Id of the snapshot that it builds on."""
    state: str = "open"
    """`open`: clients may upload blocks; `copying`: a service fetches them from another region;
    `sealed`: all have arrived; `failed`: they never will; `removed`: it awaits deletion."""
    base: str = ""
    """For a copy: the remote snapshot that `parent` was copied from; only changes are fetched."""
    copied: int = 0
    """For a copy: all blocks before this one have arrived."""
    since: float = 0.0
    """For a copy: when it last made progress, in seconds since 1970."""
    message: str = ""
    """For a copy: why it makes no progress."""


def facts_of(attributes: Mapping[str, str], kind: type[_Facts], name: str = FACTS) -> _Facts | None:
    """Decode the facts in attributes; None if there are none, or a newer version wrote them."""
    try:
        return kind.decode(attributes[name].encode()) if name in attributes else None
    except ProtocolError:
        return None


def with_facts(tags: Mapping[str, str], facts: Record) -> dict[str, str]:
    """Return the attributes of something that has these tags and facts."""
    return {**tags, FACTS: facts.encode().decode()}

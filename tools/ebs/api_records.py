"""What the API keeps in etcd, beside and inside the records of VDIs and snapshots."""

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


@dataclass(frozen=True, slots=True)
class KeyRecord(Record):
    """`ebs-keys/<access key id>`: who may use the API. Who reads it can be that one."""

    name: str
    """For people."""
    secret: str
    is_read_only: bool = False
    created: float = 0.0


@dataclass(frozen=True, slots=True)
class RegionRecord(Record):
    """`ebs-regions/<name>`: where snapshots are copied from. Who reads it can read all there."""

    key: str
    """Access key id."""
    secret: str
    url: str = ""
    """Of another cluster's API; empty: it is Amazon's region of that name."""
    ca: str = ""
    """Certificates (PEM) that vouch for the one at `url`; empty: those that the host knows."""


@dataclass(frozen=True, slots=True)
class TokenRecord(Record):
    """`ebs-tokens/<hash of key, action and client token>`, leased: what a request has made."""

    item: int
    """The id that was reserved for it."""
    parameters: str
    """A hash: the same token with others is a mistake."""


@dataclass(frozen=True, slots=True)
class EbsSettings(Record):
    """`settings/ebs`: what all services of a cluster must tell alike."""

    region: str = "us-east-1"
    zones: str = "us-east-1a"
    """Names with commas between."""
    encrypted_disks: bool = False
    """The operator's word that all data directories are on encrypted disks."""


@dataclass(frozen=True, slots=True)
class InstanceRecord(Record):
    """A virtual machine that runs on a host with the mount."""

    host: str
    uuid: str
    name: str
    """What QEMU was told (`-name`); may be empty."""
    state: str
    """As Amazon calls it: `pending`, `running`, `stopped`."""
    is_silent: bool = False
    """QEMU does not answer; the rest is as it was before."""
    disks: dict[str, str] = field(default_factory=dict)
    """Number of a VDI -> the device that it is, as people call it."""
    since: dict[str, str] = field(default_factory=dict)
    """Number of a VDI -> when it was first seen there, in seconds since 1970."""


@dataclass(frozen=True, slots=True)
class VolumeFacts(Record):
    """What EBS knows of a volume and sheepfs does not."""

    type: str = "gp2"
    iops: int = 0
    """0: that of the type."""
    throughput: int = 0
    """MiB/s; 0: that of the type."""
    zone: str = ""
    snapshot: str = ""
    """Id of the snapshot that it was made of."""
    source: str = ""
    """Id of the volume that it is a copy of."""
    modification: dict[str, str] = field(default_factory=dict)
    """The last one, as DescribeVolumesModifications shows it."""
    is_made_here: bool = False
    """By the API, and not by another program."""


@dataclass(frozen=True, slots=True)
class SnapshotFacts(Record):
    """What EBS knows of a snapshot and sheepfs does not."""

    description: str = ""
    fast_restores: dict[str, str] = field(default_factory=dict)
    """Zone -> since when, in seconds since 1970."""
    source: dict[str, str] = field(default_factory=dict)
    """Of a copy from another region: `region`, and the ids of `snapshot` and `volume` there."""


@dataclass(frozen=True, slots=True)
class PendingFacts(Record):
    """What a VDI is to become: a snapshot that comes block by block."""

    snapshot: int
    """The id that is reserved for it."""
    size: int
    """Bytes. Behind them is a table with the SHA-256 of each block that came."""
    timeout_s: int
    """So long after the last block it is removed."""
    parent: str = ""
    """Id of the snapshot that it builds on."""
    state: str = "open"
    """`open`: clients may bring blocks; `copying`: a service gets them from another region;
    `sealed`: all are there; `failed`: they will never be; `removed`: nobody wants it any more."""
    base: str = ""
    """Of a copy: the snapshot there that `parent` is a copy of; only what differs comes."""
    copied: int = 0
    """Of a copy: all blocks before this one are there."""
    since: float = 0.0
    """Of a copy: when it last got on, in seconds since 1970."""
    message: str = ""
    """Of a copy: what keeps it from getting on."""


def facts_of(attributes: Mapping[str, str], kind: type[_Facts], name: str = FACTS) -> _Facts | None:
    """Return the facts in attributes; None: it was not made by the API, or by a newer one."""
    try:
        return kind.decode(attributes[name].encode()) if name in attributes else None
    except ProtocolError:
        return None


def with_facts(tags: Mapping[str, str], facts: Record) -> dict[str, str]:
    """Return the attributes of something that has these tags and facts."""
    return {**tags, FACTS: facts.encode().decode()}

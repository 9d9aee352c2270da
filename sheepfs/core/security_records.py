"""The records of access control: the cluster's authorities, and the owners of certificates."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from sheepfs.core.record_format import LATER, Record


@dataclass(frozen=True, slots=True)
class SecurityRecord(Record):
    """`settings/security`: access control at storage daemons that have a certificate."""

    required: bool = False
    """Refuse peers without a certificate."""
    etcd_users: bool = False
    """Etcd has a user for each identity, who may do there what its role needs."""
    revoked: dict[str, str] = field(default_factory=dict)
    """Revoked identity -> when its certificates expire (seconds since 1970)."""
    authorities: dict[str, str] = field(default_factory=dict)
    """Id -> certificate, in PEM, of the authorities whose certificates are good, the newest last.
    Empty: the cluster has only ever had one."""
    rotation: str = field(default="", metadata=LATER)
    """The current `Rotation` step; empty if no rotation is in progress."""
    endorsement: str = field(default="", metadata=LATER)
    """Of the newest authority, by the one before it (`sheepfs.identity.succession`)."""

    @property
    def trusted(self) -> str:
        """The authorities' ids, in order: the expected value of `IdentityRecord.trusts`."""
        return " ".join(self.authorities)

    @property
    def signs(self) -> str:
        """Id of the authority that signs certificates; empty: of the only one there ever was."""
        place = 0 if self.rotation == Rotation.TRUST else -1
        return [*self.authorities][place] if self.authorities else ""


PLAIN, OTHERWISE_ENCRYPTED = "none", "other"
"""In `NodeRecord.encryption`: not on dm-crypt; on dm-crypt, but not directly on LUKS2."""
UNMANAGED = "unmanaged"
"""In `EncryptionRecord.drives`: only the administrator has the drive's key."""


@dataclass(frozen=True, slots=True)
class EncryptionRecord(Record):
    """`settings/encryption`: encryption at rest. It names cluster keys by their ids."""

    required: bool = False
    """New drives are encrypted."""
    key: str = ""
    """The current cluster key, for programs that may not read the secrets."""
    saved_key: str = ""
    """The last one of which the administrator has confirmed a copy."""
    drives: dict[str, str] = field(default_factory=dict)
    """UUID of a LUKS header -> the newest cluster key that opens it; empty if sealing failed."""
    drive_copies: dict[str, str] = field(default_factory=dict)
    """Node -> the key that restores the cluster from the metadata on its drive; empty if none is
    known to. A cluster with plain drives has these entries too."""
    target_copies: dict[str, str] = field(default_factory=dict)
    """The same for each backup target that has taken a copy, by its name."""
    locked: dict[str, str] = field(default_factory=dict)
    """UUID of a LUKS header -> why the next boot will not unlock that drive."""
    remedies: dict[str, str] = field(default_factory=dict)
    """For each of those, what to do on its host."""

    @property
    def is_used(self) -> bool:
        """Whether any drive depends on the cluster key, or the next one will."""
        return self.required or bool(self.drives)


class Rotation(StrEnum):
    """The steps that every identity must complete when the authority is replaced."""

    TRUST = "trust"
    """Trust the new one, too."""
    RENEW = "renew"
    """Get a certificate of the new one."""
    FORGET = "forget"
    """Stop trusting the old one."""


@dataclass(frozen=True, slots=True)
class IdentityRecord(Record):
    """`identities/<id>`: the owner of a certificate from the cluster's authority."""

    id: str
    role: str
    name: str
    until: float
    """When its newest certificate expires."""
    is_brief: bool = field(default=False, metadata=LATER)
    """Issued for a shorter time than usual, and not renewable."""
    authority: str = field(default="", metadata=LATER)
    """Id of the authority that signed the newest certificate it is known to use."""
    trusts: str = field(default="", metadata=LATER)
    """Ids of the authorities that it trusts, as last reported."""

    def follows(self, security: SecurityRecord) -> bool:
        """Return whether it has completed the current rotation step."""
        has = self.trusts, self.authority
        return not security.rotation or has == (security.trusted, security.signs)

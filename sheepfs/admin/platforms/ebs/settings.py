"""Settings that all EBS services of a cluster share; the first one to start sets them."""

from __future__ import annotations

import re
from typing import Any

from sheepfs.admin.base.client import with_catalog
from sheepfs.admin.platforms.ebs.records import SETTINGS, EbsSettings
from sheepfs.core.errors import UsageError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft


def check_name(text: str) -> str:
    """Return the name of a region or zone. Raises ValueError."""
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,63}", text):
        raise ValueError(text)
    return text


@with_catalog
async def agree(
    catalog: Catalog, region: str | None, zones: str | None, encrypted_disks: bool
) -> EbsSettings:
    """Return the cluster's settings, storing the given ones if there are none yet.

    Args:
        region, zones: None accepts the cluster's value.

    Raises:
        UsageError: they conflict with the stored settings.
    """
    key = catalog.keys.setting(SETTINGS)
    wanted: dict[str, Any] = {"region": region, "zones": zones}
    wanted = {name: value for name, value in wanted.items() if value is not None}
    if encrypted_disks:
        wanted["encrypted_disks"] = True

    async def decide(draft: Draft) -> EbsSettings:
        there = await draft.get(key, EbsSettings)
        if there is None:
            first = EbsSettings(**{"zones": f"{region}a" if region else "us-east-1a", **wanted})
            draft.put(key, first)
            return first
        for name, value in wanted.items():
            if getattr(there, name) != value:
                raise UsageError(
                    f"{name} is {value} here, and {getattr(there, name)} for the cluster, as its"
                    " first sheepfs-ebs was told. To start over, stop all of them and remove the"
                    f" key {key} from etcd"
                )
        return there

    return await catalog.records.commit(decide)
